"""Background fsync thread that never takes the GIL."""

from cpython.exc cimport PyErr_SetFromErrno
from libc.stdint cimport uint64_t

cdef extern from *:
    """
    #include <errno.h>
    #include <fcntl.h>
    #include <pthread.h>
    #include <stdint.h>
    #include <stdlib.h>
    #include <time.h>
    #include <unistd.h>

    #include "file_sync.h"

    enum { FSYNC_THREAD_FILES_MAX = 64 };

    typedef struct {
        pthread_mutex_t lock;
        pthread_cond_t wake;
        pthread_t thread;
        int started, stopping;
        int files[FSYNC_THREAD_FILES_MAX], count, folder; /* to sync in the next round */
        uint64_t submitted, taken, done;
        uint64_t began, longest; /* nanoseconds; `began` is 0 between rounds */
        int error;
        int bell[2];
    } fsync_thread;

    static uint64_t fsync_thread_now(void)
    {
        struct timespec now;
        clock_gettime(CLOCK_MONOTONIC, &now);
        return (uint64_t)now.tv_sec * 1000000000 + now.tv_nsec;
    }

    static void *fsync_thread_run(void *argument)
    {
        fsync_thread *s = argument;
        int files[FSYNC_THREAD_FILES_MAX];
        pthread_mutex_lock(&s->lock);
        for (;;) {
            while (s->submitted == s->taken && !s->stopping) pthread_cond_wait(&s->wake, &s->lock);
            if (s->submitted == s->taken) break;
            int count = s->count, folder = s->folder, error = 0;
            for (int i = 0; i < count; i++) files[i] = s->files[i];
            uint64_t ticket = s->taken = s->submitted;
            s->count = 0, s->folder = -1;
            uint64_t began = s->began = fsync_thread_now();
            pthread_mutex_unlock(&s->lock);
            for (int i = 0; i < count && !error; i++)
                if (sync_file(files[i])) error = errno;
            if (folder >= 0 && !error && sync_directory(folder)) error = errno;
            uint64_t took = fsync_thread_now() - began;
            pthread_mutex_lock(&s->lock);
            if (took > s->longest) s->longest = took;
            s->began = 0;
            if (error) s->error = error; else s->done = ticket;
            /* A full pipe is readable anyway, so a failed write does not matter. */
            if (write(s->bell[1], "!", 1) < 0) {}
            if (error) break;
        }
        pthread_mutex_unlock(&s->lock);
        return 0;
    }

    static fsync_thread *fsync_thread_new(void)
    {
        fsync_thread *s = calloc(1, sizeof *s);
        if (!s) return 0;
        if (pipe(s->bell)) { free(s); return 0; }
        for (int i = 0; i < 2; i++) {
            fcntl(s->bell[i], F_SETFL, O_NONBLOCK);
            fcntl(s->bell[i], F_SETFD, FD_CLOEXEC);
        }
        pthread_mutex_init(&s->lock, 0);
        pthread_cond_init(&s->wake, 0);
        s->folder = -1;
        return s;
    }

    static void fsync_thread_lock(fsync_thread *s) { pthread_mutex_lock(&s->lock); }
    static void fsync_thread_unlock(fsync_thread *s) { pthread_mutex_unlock(&s->lock); }

    /* Add a file to the next round. The caller holds the lock. Returns -1 for too many files. */
    static int fsync_thread_add_file(fsync_thread *s, int fd)
    {
        for (int i = 0; i < s->count; i++)
            if (s->files[i] == fd) return 0;
        if (s->count == FSYNC_THREAD_FILES_MAX) return -1;
        s->files[s->count++] = fd;
        return 0;
    }

    /* Submit the next round and start the thread if needed. The caller holds the lock. Returns 0 or
       an errno. */
    static int fsync_thread_start_round(fsync_thread *s, int folder, uint64_t ticket)
    {
        int error = 0;
        if (folder >= 0) s->folder = folder;
        s->submitted = ticket;
        if (!s->started && !(error = pthread_create(&s->thread, 0, fsync_thread_run, s)))
            s->started = 1;
        pthread_cond_signal(&s->wake);
        return error;
    }

    static uint64_t fsync_thread_synced(fsync_thread *s, int *error)
    {
        char notifications[256];
        while (read(s->bell[0], notifications, sizeof notifications) == sizeof notifications) {}
        pthread_mutex_lock(&s->lock);
        uint64_t done = s->done;
        *error = s->error;
        pthread_mutex_unlock(&s->lock);
        if (*error && write(s->bell[1], "!", 1) < 0) {} /* every later poll reports it too */
        return done;
    }

    static void fsync_thread_stop(fsync_thread *s)
    {
        pthread_mutex_lock(&s->lock);
        s->stopping = 1;
        pthread_cond_signal(&s->wake);
        pthread_mutex_unlock(&s->lock);
        if (s->started) pthread_join(s->thread, 0);
        close(s->bell[0]), close(s->bell[1]);
        pthread_mutex_destroy(&s->lock), pthread_cond_destroy(&s->wake);
        free(s);
    }
    """
    ctypedef struct fsync_thread:
        int bell[2]
        uint64_t submitted, began, longest
    uint64_t fsync_thread_now()
    fsync_thread *fsync_thread_new()
    void fsync_thread_lock(fsync_thread *s) nogil
    void fsync_thread_unlock(fsync_thread *s) nogil
    int fsync_thread_add_file(fsync_thread *s, int fd)
    int fsync_thread_start_round(fsync_thread *s, int folder, uint64_t ticket)
    uint64_t fsync_thread_synced(fsync_thread *s, int *error)
    void fsync_thread_stop(fsync_thread *s) nogil


cdef class FsyncThread:
    cdef fsync_thread *thread

    def __cinit__(self):
        self.thread = fsync_thread_new()
        if not self.thread:
            PyErr_SetFromErrno(OSError)

    def __dealloc__(self):
        self.close()

    def pollables(self):
        if not self.thread:
            raise ValueError("closed")
        return (self.thread.bell[0],)

    def submit(self, uint64_t ticket, tuple files not None, int folder=-1):
        cdef int fd, error = 0
        cdef bint fits = True
        if not self.thread:
            raise ValueError("closed")
        for fd in files:  # nothing may be raised while the lock is held
            if fd < 0:
                raise ValueError(f"{fd} is no descriptor")
        fsync_thread_lock(self.thread)
        if ticket > self.thread.submitted:
            for fd in files:
                fits = fits and fsync_thread_add_file(self.thread, fd) == 0
            if fits:
                error = fsync_thread_start_round(self.thread, folder, ticket)
        else:
            error = -1
        fsync_thread_unlock(self.thread)
        if not fits:
            raise ValueError("too many files in one round")
        if error == -1:
            raise ValueError(f"ticket {ticket} is not a later one")
        if error:
            raise OSError(error, "cannot start the fsync thread")

    def durable(self):
        cdef int error = 0
        cdef uint64_t done
        if not self.thread:
            raise ValueError("closed")
        done = fsync_thread_synced(self.thread, &error)
        if error:
            from os import strerror
            raise OSError(error, strerror(error))
        return done

    def take_durations(self):
        cdef uint64_t longest, running = 0
        if not self.thread:
            raise ValueError("closed")
        fsync_thread_lock(self.thread)
        longest, self.thread.longest = self.thread.longest, 0
        if self.thread.began:
            running = fsync_thread_now() - self.thread.began
        fsync_thread_unlock(self.thread)
        return longest, running

    def close(self):
        if self.thread:
            with nogil:
                fsync_thread_stop(self.thread)
            self.thread = NULL
