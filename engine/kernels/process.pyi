"""Process settings: title, parent-death signal, heartbeat; pidfds (`ext/io/process.pyx`)."""

def set_title(title: str) -> None:
    """Set what `ps` shows of this process: its arguments and its short name (15 bytes).

    The title is truncated to the size of the original command line. Does nothing without /proc.
    """

def parent_death_signal(number: int) -> None:
    """Request that the kernel sends this signal when the *thread* that started this process ends.

    0 cancels the request. If the parent ended before this call, no signal is sent: compare
    getppid() with the expected pid afterwards. OSError for an invalid signal. Does nothing on
    systems other than Linux.
    """

def watch_parent(number: bytearray) -> None:
    """Start a thread that sends this process the signal `number[0]` within 50 ms of the end of its
    parent. Setting that byte to 0 ends the thread, which never takes the GIL. OSError."""

def pidfd_open(pid: int) -> int:
    """`os.pidfd_open` for a Python that was built without it. OSError."""

def pidfd_send_signal(fd: int, number: int) -> None:
    """`signal.pidfd_send_signal` for a Python that was built without it. OSError."""

def start_heartbeat(
    page: memoryview, counter: int, phase_index: int, active_phases: int, interval_ms: int
) -> None:
    """Start a thread that increments `page[counter]` at this interval in the active phases.

    `page` is a writable view of uint64 words, `page[phase_index]` is the current phase, and
    `active_phases` is a bit set. The thread never takes the GIL. It ends with the process, stops
    while the process is stopped, and is not copied by fork. OSError.
    """
