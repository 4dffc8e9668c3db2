/* Sync a file or a directory, with the same rules as `engine/storage/files.py`.

   Both functions return 0, or -1 with errno set. */
#ifndef ENGINE_FILE_SYNC_H
#define ENGINE_FILE_SYNC_H

#include <errno.h>
#include <fcntl.h>
#include <unistd.h>

#ifdef F_FULLFSYNC

/* fsync on macOS only reaches the drive's cache. It is the fallback only for file systems without
   F_FULLFSYNC: after an I/O error it could succeed although the data is lost. */
static inline int sync_file(int fd)
{
    if (fcntl(fd, F_FULLFSYNC) != -1) return 0;
    if (errno == ENOTSUP || errno == EOPNOTSUPP || errno == EINVAL || errno == ENOTTY)
        return fsync(fd);
    return -1;
}

static inline int sync_directory(int fd) { return sync_file(fd); }

#else

static inline int sync_file(int fd) { return fdatasync(fd); }
static inline int sync_directory(int fd) { return fsync(fd); }

#endif
#endif
