"""Background fsync thread that never takes the GIL (`ext/io/fsync_thread.pyx`)."""

class FsyncThread:
    """Thread that syncs files in the background. The caller numbers each request with a *ticket*,
    and polls for the highest ticket that is durable. The thread starts with the first request.

    A sync takes from a tenth of a millisecond to a second. All requests that arrive during one
    round of syncing are served by the next round, so under load one sync covers any number of them
    (group commit). This is not a Python thread, which would have to wait for the GIL before it
    could report a finished sync.

    A failed sync is final. The operating system may have dropped the dirty pages, so that a retry
    would succeed without writing them. `durable` then raises, and the process must exit.
    """

    def __init__(self) -> None: ...
    def pollables(self) -> tuple[int]:
        """Return a descriptor that becomes readable when a sync may have finished, so that the
        caller should check `durable`."""

    def submit(self, ticket: int, files: tuple[int, ...], folder: int = -1) -> None:
        """Request a sync of the descriptors in `files`, and then of `folder` unless that is -1.
        Once it is done, `durable` returns at least `ticket`.

        The descriptors must stay open until then. Raises ValueError unless `ticket` is greater than
        that of the previous request.
        """

    def durable(self) -> int:
        """Return the highest ticket (number of a request) whose sync has finished, or 0 if none has
        yet. Raises OSError if a sync has failed."""

    def take_durations(self) -> tuple[int, int]:
        """Return two durations in nanoseconds: that of the longest sync that has finished since the
        last call, and how long the current sync has taken so far. Each is 0 if there is no such
        sync. One sync here covers all files of the requests that the thread serves together."""

    def close(self) -> None:
        """Finish all submitted syncs and stop the thread. A second call does nothing."""
