"""Names of the standard library that a Python for macOS lacks, as a pattern for each module."""

LINUX_NAMES = {
    "os": r"""memfd_create|MFD_\w+|pidfd_open|P_PIDFD|waitid|pipe2|eventfd\w*|EFD_\w+|timerfd_\w+
        |sched_[gs]et(affinity|param|scheduler)|posix_fa(dvise|llocate)|POSIX_FADV_\w+|fdatasync
        |copy_file_range|splice|SPLICE_\w+|RWF_\w+|getrandom|setns|unshare|CLONE_\w+|\w+xattr
        |[gs]etres[ug]id|O_(TMPFILE|DIRECT|PATH|NOATIME|LARGEFILE|RSYNC)""",
    "select": r"epoll|EPOLL\w+|POLLRDHUP|POLLMSG",
    "signal": r"pidfd_send_signal|sigtimedwait|sigwaitinfo|SIG(RT\w+|PWR|POLL|CLD|STKFLT)",
    "socket": r"""SOCK_(SEQPACKET|CLOEXEC|NONBLOCK)|MSG_(NOSIGNAL|CMSG_CLOEXEC|MORE|ERRQUEUE)
        |SO_(PEERCRED|PASSCRED|ACCEPTCONN|DOMAIN|PROTOCOL|PRIORITY|MARK)|SCM_CREDENTIALS
        |TCP_(INFO|KEEPIDLE|CORK|QUICKACK|USER_TIMEOUT|DEFER_ACCEPT)|AF_(NETLINK|PACKET)""",
    "resource": r"prlimit|RUSAGE_THREAD|RLIMIT_(MSGQUEUE|NICE|RT\w+|SIGPENDING)",
    "fcntl": r"F_([GS]ETPIPE_SZ|\w*SEAL\w*|[GS]ETSIG|NOTIFY)|FICLONE\w*",
    "mmap": r"MAP_(POPULATE|STACK)|MADV_(\w*HUGEPAGE|DONTFORK|REMOVE|\w*MERGEABLE)",
    "time": r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
}
"""The patterns are verbose. macOS has SOCK_SEQPACKET and SO_ACCEPTCONN, but refuses their use."""
LINUX_METHODS = ("io_counters", "cpu_affinity", "cpu_num", "ionice", "memory_maps", "rlimit")
"""Methods of `psutil.Process`."""
LINUX_PATHS = r"/(proc|sys|dev/shm|dev/full)(/|$)"
