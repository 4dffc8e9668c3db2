"""Examine or read a small file in one call. `engine/kernels/small_files.pyi` has the details."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport strlen
from posix.stat cimport stat, struct_stat


cdef extern from "Python.h":
    bytes PyUnicode_EncodeFSDefault(str text)

cdef extern from * nogil:
    """
    #include <fcntl.h>
    #include <sys/stat.h>
    #include <unistd.h>
    #ifdef __APPLE__
    #define st_mtim st_mtimespec
    #endif

    static int
    read_if_same(const char *path, char *to, int64_t size, int64_t mtime, uint64_t inode) {
        struct stat now;
        int fd = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
        if (fd < 0) return 0;
        int same = read(fd, to, (size_t)size) == size && !fstat(fd, &now) && now.st_size == size &&
                   (uint64_t)now.st_ino == inode &&
                   now.st_mtim.tv_sec * (int64_t)1000000000 + now.st_mtim.tv_nsec == mtime;
        close(fd);
        return same;
    }
    """
    bint read_if_same(const char *path, char *to, int64_t size, int64_t mtime, uint64_t inode)


def status_of(str path):
    cdef bytes name = PyUnicode_EncodeFSDefault(path)
    cdef const char *c_name = name
    cdef struct_stat found
    cdef int failed
    with nogil:
        failed = stat(c_name, &found)
    if failed or strlen(c_name) != <size_t>len(name):
        return None
    mtime_ns = <object>found.st_mtim.tv_sec * 1000000000 + found.st_mtim.tv_nsec
    return found.st_mode, <uint64_t>found.st_dev, (found.st_size, mtime_ns, <uint64_t>found.st_ino)


def read_unchanged(str path, int64_t size, mtime_ns, uint64_t inode):
    if not -(1 << 63) <= mtime_ns < 1 << 63:
        return None
    cdef int64_t mtime = mtime_ns
    cdef bytes name = PyUnicode_EncodeFSDefault(path)
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
    cdef const char *c_name = name
    cdef char *to = PyBytes_AS_STRING(data)
    cdef bint same
    with nogil:
        same = read_if_same(c_name, to, size, mtime, inode)
    return data if same else None
