"""System calls for a process: its title in `ps`, a signal when the parent dies, pidfds, a
heartbeat in shared memory, and a fork beside other threads."""

from cpython.exc cimport PyErr_SetFromErrno
from cpython.ref cimport Py_INCREF
from libc.stdint cimport uint64_t

cdef extern from *:
    """
    #include <errno.h>
    #include <stdint.h>
    #include <string.h>
    #ifdef __linux__
    #include <sys/prctl.h>
    #include <sys/syscall.h>
    #include <unistd.h>

    #ifndef SYS_pidfd_open /* headers older than Linux 5.3 */
    #define SYS_pidfd_send_signal 424
    #define SYS_pidfd_open 434
    #endif
    static int open_pidfd(int pid) { return (int)syscall(SYS_pidfd_open, pid, 0); }
    static int signal_pidfd(int fd, int number)
    {
        return (int)syscall(SYS_pidfd_send_signal, fd, number, NULL, 0);
    }

    /* The area is the process's own argv on its stack, which stays writable. The last byte must be
       NUL: otherwise the kernel assumes that the title continues in the environment. */
    static void rewrite(uintptr_t start, uintptr_t end, const char *title, size_t length)
    {
        size_t room = end - start;
        if (length > room - 1)
            length = room - 1;
        memcpy((char *)start, title, length);
        memset((char *)start + length, 0, room - length);
    }
    static void name_thread(const char *name) { prctl(PR_SET_NAME, name, 0, 0, 0); }
    static int die_with_parent(int number)
    {
        return prctl(PR_SET_PDEATHSIG, number, 0, 0, 0) ? errno : 0;
    }
    #else
    static int open_pidfd(int pid) { return errno = ENOSYS, -1; }
    static int signal_pidfd(int fd, int number) { return errno = ENOSYS, -1; }
    static void rewrite(uintptr_t start, uintptr_t end, const char *title, size_t length) {}
    static void name_thread(const char *name) {}
    static int die_with_parent(int number) { return 0; }
    #endif

    #include <fcntl.h>
    #include <pthread.h>
    #include <signal.h>
    #include <stdio.h>
    #include <stdlib.h>
    #include <time.h>
    #include <unistd.h>

    /* Start a thread that owns `argument` and receives no signals. */
    static int start_thread(void *(*run)(void *), void *argument)
    {
        pthread_t thread;
        pthread_attr_t attributes;
        sigset_t all, before;
        int error;
        pthread_attr_init(&attributes);
        pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
        pthread_attr_setstacksize(&attributes, 64 << 10);
        sigfillset(&all);
        pthread_sigmask(SIG_SETMASK, &all, &before);
        error = pthread_create(&thread, &attributes, run, argument);
        pthread_sigmask(SIG_SETMASK, &before, NULL);
        pthread_attr_destroy(&attributes);
        if (error)
            free(argument);
        return error;
    }

    typedef struct {
        const volatile char *number;
        pid_t parent;
    } parent_watch;

    static void *signal_when_orphaned(void *argument)
    {
        parent_watch *self = argument;
        struct timespec interval = {0, 50 * 1000000L};
        while (*self->number && getppid() == self->parent)
            nanosleep(&interval, NULL);
        kill(getpid(), *self->number); /* signal 0 does nothing */
        free(self);
        return NULL;
    }

    static int start_parent_watch(const char *number)
    {
        parent_watch *self = malloc(sizeof *self);
        if (self == NULL)
            return ENOMEM;
        self->number = number;
        self->parent = getppid();
        return start_thread(signal_when_orphaned, self);
    }

    typedef struct {
        volatile uint64_t *alive;
        const volatile uint64_t *phase;
        uint64_t phases;
        struct timespec pause;
    } heart;

    /* The thread only accesses two words of shared memory. So it needs neither the GIL nor a lock,
       is not delayed by the interpreter, and stops exactly when the process stops. */
    static void *beat_for_ever(void *argument)
    {
        heart *self = argument;
        name_thread("heartbeat");
        for (;;) {
            if (*self->phase < 64 && (self->phases >> *self->phase & 1))
                *self->alive = *self->alive + 1;
            nanosleep(&self->pause, NULL);
        }
        return NULL;
    }

    static int start_heart(uint64_t *page, int alive, int phase, uint64_t phases, int ms)
    {
        heart *self = malloc(sizeof *self);
        if (self == NULL)
            return ENOMEM;
        self->alive = page + alive;
        self->phase = page + phase;
        self->phases = phases;
        self->pause.tv_sec = ms / 1000;
        self->pause.tv_nsec = ms % 1000 * 1000000L;
        return start_thread(beat_for_ever, self);
    }

    static int is_running(int thread)
    {
        char text[128], *name_end;
        ssize_t size;
        int file;
        snprintf(text, sizeof text, "/proc/self/task/%d/stat", thread);
        if ((file = open(text, O_RDONLY | O_CLOEXEC)) < 0)
            return 0;
        size = read(file, text, sizeof text - 1);
        close(file);
        text[size < 0 ? 0 : size] = 0;
        name_end = strrchr(text, ')');
        return name_end && (name_end[2] == 'R' || name_end[2] == 'D');
    }

    /* While we hold the GIL, a thread that leaves compiled code cannot enter it again. Each must be
       seen asleep several times, since it may also sleep briefly inside that code. */
    static int wait_for_sleep(int ms)
    {
        struct timespec pause = {0, 1000000L};
        PyThreadState *own = PyThreadState_Get(), *other;
        for (int round = 0; round < 3; round++) {
            other = PyInterpreterState_ThreadHead(PyInterpreterState_Get());
            for (; other; other = PyThreadState_Next(other))
                while (other != own && is_running((int)other->native_thread_id)) {
                    if (ms-- <= 0)
                        return 0;
                    nanosleep(&pause, NULL);
                }
        }
        return 1;
    }

    static int fork_after_wait(int ms)
    {
        int pid = -1, error = ETIMEDOUT;
        PyOS_BeforeFork();
        if (wait_for_sleep(ms))
            pid = fork(), error = errno;
        if (pid)
            PyOS_AfterFork_Parent();
        else
            PyOS_AfterFork_Child();
        errno = error;
        return pid;
    }
    """
    ctypedef unsigned long uintptr_t
    void rewrite(uintptr_t start, uintptr_t end, const char *title, size_t length) nogil
    void name_thread(const char *name) nogil
    int die_with_parent(int number) nogil
    int start_parent_watch(const char *number) nogil
    int open_pidfd(int pid) nogil
    int signal_pidfd(int fd, int number) nogil
    int start_heart(uint64_t *page, int alive, int phase, uint64_t phases, int ms) nogil
    int fork_after_wait(int ms)


# Fields of /proc/self/stat, counted from the one after the command's closing parenthesis.
cdef enum:
    ARG_START = 48 - 3
    ARG_END = 49 - 3


def set_title(str title not None):
    """Set the process title that `ps` shows."""
    cdef bytes text = title.encode("utf-8", "surrogateescape").replace(b"\0", b" ")
    # The kernel truncates the name to 15 bytes, so cut it here at the end of a character.
    cdef bytes short = text[:15].decode("utf-8", "ignore").encode()
    # With a space in the name, Python miscounts the threads, and warns of them at each fork.
    short = short.replace(b": ", b":").replace(b" ", b"_")
    cdef uintptr_t start, end
    name_thread(short)
    try:
        with open("/proc/self/stat", "rb", buffering=0) as file:
            fields = file.read().rpartition(b")")[2].split()
    except FileNotFoundError:
        return
    start, end = int(fields[ARG_START]), int(fields[ARG_END])
    if start and end > start:
        rewrite(start, end, text, len(text))


def parent_death_signal(int number):
    """Request a signal from the kernel for when the thread that started this process ends."""
    cdef int error = die_with_parent(number)
    if error:
        raise OSError(error, f"PR_SET_PDEATHSIG {number}")


def watch_parent(bytearray number not None):
    Py_INCREF(number)  # the thread may read it until the process has ended
    cdef int error = start_parent_watch(number)
    if error:
        raise OSError(error, "no thread to watch the parent")


def pidfd_open(int pid):
    cdef int fd = open_pidfd(pid)
    if fd < 0:
        PyErr_SetFromErrno(OSError)
    return fd


def pidfd_send_signal(int fd, int number):
    if signal_pidfd(fd, number) < 0:
        PyErr_SetFromErrno(OSError)


def start_heartbeat(
    page not None, int counter, int phase_index, uint64_t active_phases, int interval_ms
):
    """Start a thread that increments page[counter] while page[phase_index] is an active phase."""
    cdef uint64_t[::1] words = page
    cdef int error
    if not 0 <= counter < words.shape[0] or not 0 <= phase_index < words.shape[0]:
        raise ValueError(f"words {counter} and {phase_index} of a page of {words.shape[0]}")
    # The thread writes until the process has ended, also while the interpreter frees its objects.
    Py_INCREF(page)
    error = start_heart(&words[0], counter, phase_index, active_phases, interval_ms)
    if error:
        raise OSError(error, "no thread for the heartbeat")


def fork_when_threads_sleep(int timeout_ms):
    cdef int pid = fork_after_wait(timeout_ms)
    if pid < 0:
        PyErr_SetFromErrno(OSError)
    return pid
