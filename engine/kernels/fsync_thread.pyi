"""Background fsync thread that never takes the GIL (`ext/io/fsync_thread.pyx`)."""

class FsyncThread:
    """Thread that syncs files and reports progress by tickets. It starts with the first ticket.

    A sync takes from a tenth of a millisecond to a second. Everything submitted during one round is
    covered by the next one, so under load a single sync covers a group of any size (group commit).
    This is not a Python thread, which would have to wait for the GIL before it could report a
    finished sync.

    A failed sync is final. The kernel may have dropped the dirty pages, so that a retry would
    succeed without having written them: `durable` raises, and the process must end.
    """

    def __init__(self) -> None: ...
    def pollables(self) -> tuple[int]:
        """Return a descriptor that becomes readable when `durable` may have advanced."""

    def submit(self, ticket: int, files: tuple[int, ...], folder: int = -1) -> None:
        """Sync these descriptors and then the folder, if given; `ticket` is durable after that.

        Tickets must increase (ValueError). The descriptors must stay open until then.
        """

    def durable(self) -> int:
        """Return the highest durable ticket, 0 before the first. OSError if a sync failed."""

    def take_durations(self) -> tuple[int, int]:
        """Return the nanoseconds of the longest round that has finished since the last call, and
        those of the round in progress; 0 if there is none."""

    def close(self) -> None:
        """Finish all submitted syncs and stop the thread. A second call does nothing."""
