"""System calls for managing processes: the process title, the parent-death signal, a heartbeat
thread, pidfds, and a fork beside other threads (`ext/io/process.pyx`)."""

def set_title(title: str) -> None:
    """Set what `ps` shows of this process: its arguments and its short name (15 bytes).

    The title is truncated to the size of the original command line. Does nothing without /proc.
    """

def parent_death_signal(number: int) -> None:
    """Ask the operating system to send this process the signal `number` when the *thread* that
    started it ends.

    0 cancels the request. If the parent ended before this call, no signal is sent: compare
    getppid() with the expected pid afterwards. Raises OSError for an invalid signal. Does nothing
    on systems other than Linux.
    """

def watch_parent(number: bytearray) -> None:
    """Start a thread that sends this process the signal `number[0]` within 50 ms after its parent
    has exited.

    Setting `number[0]` to 0 stops the thread. The thread never takes the GIL. Raises OSError.
    """

def pidfd_open(pid: int) -> int:
    """Return a pidfd for a process, like `os.pidfd_open`, for a Python that was built without that
    function. Raises OSError."""

def pidfd_send_signal(fd: int, number: int) -> None:
    """Send a signal through a pidfd, like `signal.pidfd_send_signal`, for a Python that was built
    without that function. Raises OSError."""

def start_heartbeat(
    page: memoryview, counter: int, phase_index: int, active_phases: int, interval_ms: int
) -> None:
    """Start a thread that shows that this process is alive, by incrementing `page[counter]` every
    `interval_ms`.

    `page` is a writable view of uint64 words. The counter advances only while the bit for the
    current phase, `page[phase_index]`, is set in `active_phases`. The thread never takes the GIL.
    It is named "heartbeat", ends with the process, pauses while the process is stopped, and is not
    copied by fork. Raises OSError.
    """

def fork_when_threads_sleep(timeout_ms: int) -> int:
    """Fork like `os.fork`, at a moment when no other Python thread computes in compiled code.

    It holds the GIL while it waits. Raises TimeoutError if there is no such moment in time, or
    another OSError. Linux only.
    """
