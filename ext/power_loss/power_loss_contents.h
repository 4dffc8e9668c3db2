// Wrappers of `power_loss.c` for file contents and syncs, with injected disk errors. Each change is
// recorded (power_loss.h) before it is made.

#ifndef ENGINE_POWER_LOSS_CONTENTS_H
#define ENGINE_POWER_LOSS_CONTENTS_H

#include <linux/falloc.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>

#include "power_loss_names.h"

#define VECTORS 1024  // IOV_MAX

// --- contents ------------------------------------------------------------------------------------

// Truncate or extend a watched file. The caller holds the lock.
static int cut(int fd, int64_t size) {
    struct stat found;
    if (fstat(fd, &found) != 0)
        return -1;
    uint64_t before = (uint64_t)found.st_size, after = (uint64_t)size;
    uint64_t lost = size >= 0 && after < before ? before - after : 0;
    struct power_record *record = begin_record(CUT, lost);
    record->node = found.st_ino;
    record->at = after, record->length = lost, record->before = before;
    save_old_bytes(record, fd, after, after + lost);
    publish_record(record);
    int result = (int)SYSTEM(ftruncate, fd, size);
    end(record, result == 0);
    return result;
}

// Open an existing file. The caller holds the lock.
static int open_there(struct place *place, struct stat *found, int flags) {
    if ((flags & (O_CREAT | O_EXCL)) == (O_CREAT | O_EXCL)) {
        errno = EEXIST;
        return -1;
    }
    if (S_ISLNK(found->st_mode))
        refuse("a symbolic link", place->path);
    if ((flags & O_TRUNC) && (flags & O_ACCMODE) == O_RDONLY)
        refuse("O_TRUNC of a file that is opened for reading", place->path);
    int fd = (int)SYSTEM(openat, place->fd, place->name, flags & ~(O_TRUNC | O_CREAT), 0);
    if (fd >= 0 && (flags & O_TRUNC) && S_ISREG(found->st_mode) && found->st_size > 0 &&
        cut(fd, 0) != 0) {
        int error = errno;
        SYSTEM(close, fd);
        errno = error;
        return -1;
    }
    return fd;
}

// Create a file, or fail if O_CREAT is not set. The caller holds the lock.
static int open_new(struct place *place, struct stat *found, int flags, mode_t mode) {
    if (!(flags & O_CREAT))
        return (int)SYSTEM(openat, place->fd, place->name, flags, mode);
    struct power_record *record = named(CREATE, 0, place, NULL, NULL);
    publish_record(record);
    int fd = (int)SYSTEM(openat, place->fd, place->name, flags, mode);
    if (fd >= 0 && fstat(fd, found) == 0)
        record->node = found->st_ino;
    end(record, fd >= 0);
    return fd;
}

static int open_name(int at, const char *path, int flags, mode_t mode) {
    int writes = (flags & O_ACCMODE) != O_RDONLY;
    if (power == NULL || !(writes || (flags & (O_CREAT | O_TRUNC))))
        return (int)SYSTEM(openat, at, path, flags, mode);
    struct place place;
    struct stat found;
    if (!find(at, path, &place)) {
        int fd = (int)SYSTEM(openat, at, path, flags, mode);
        if (fd >= 0 && writes && fstat(fd, &found) == 0 && S_ISREG(found.st_mode) &&
            found.st_dev == power->device && is_below(fd))
            refuse("a watched file through a symbolic link, or without a name", path);
        return fd;
    }
    if ((flags & O_TMPFILE) == O_TMPFILE || (flags & (O_DIRECT | O_SYNC | O_DSYNC)))
        refuse("O_DIRECT, O_SYNC, O_DSYNC and O_TMPFILE", place.path);
    if ((flags & O_ACCMODE) == O_WRONLY)
        flags = (flags & ~O_ACCMODE) | O_RDWR;  // to read the old bytes before they are overwritten
    lock();
    int there = stat_of(place.fd, place.name, &found) == 0;
    int fd = there ? open_there(&place, &found, flags) : open_new(&place, &found, flags, mode);
    if (fd >= 0 && writes)
        remember_inode(fd, found.st_ino);
    unlock();
    leave(&place);
    return fd;
}

// Read the field that enables an injected fault. The test harness changes faults without the lock,
// and writes this field last. So read it only once, and before the other fields of the fault.
static int64_t read_fault(int64_t *field) {
    return __atomic_load_n(field, __ATOMIC_ACQUIRE);
}

// Set a field of an injected fault to `value`, unless the test harness has changed it since
// `read_fault` returned `seen`.
static void update_fault(int64_t *field, int64_t seen, int64_t value) {
    __atomic_compare_exchange_n(field, &seen, value, 0, __ATOMIC_RELAXED, __ATOMIC_RELAXED);
}

// Apply the injected faults to a write of `total` bytes at offset `at`, in a file of `size` bytes.
// Returns how many bytes may be written. If that is 0, errno is set. The caller holds the lock.
static uint64_t allowed(uint64_t at, uint64_t total, uint64_t size) {
    int64_t left = read_fault(&power->write_left), shorten = read_fault(&power->shorten);
    uint64_t end = at + total, begin = at > size ? at : size;
    uint64_t paid = !power->write_growth ? total : end > begin ? end - begin : 0;
    if (left >= 0 && paid > (uint64_t)left) {
        total -= paid - (uint64_t)left;
        power->failed_writes++;
        if (total == 0) {
            errno = (int)power->write_errno;
            return 0;
        }
        paid = (uint64_t)left;
    }
    if (shorten != 0 && total > 1) {
        uint64_t x = (uint64_t)shorten;
        x ^= x << 13, x ^= x >> 7, x ^= x << 17;
        update_fault(&power->shorten, shorten, (int64_t)x);
        total = 1 + x % (total - 1);
        paid = paid < total ? paid : total;
        power->short_writes++;
    }
    if (left >= 0)
        update_fault(&power->write_left, left, left - (int64_t)paid);
    return total;
}

static ssize_t write_recorded(int fd, const struct iovec *pieces, int count, int64_t at) {
    struct stat found;
    struct iovec taken[VECTORS];
    uint64_t total = 0, left;
    long flags = SYSTEM(fcntl, fd, F_GETFL, 0);
    if (fstat(fd, &found) != 0)
        return -1;
    int64_t begin = (flags & O_APPEND) ? found.st_size
                    : at >= 0          ? at
                                       : SYSTEM(lseek, fd, 0, SEEK_CUR);
    for (int i = 0; i < count; i++)
        total += pieces[i].iov_len;
    if (begin < 0 || total == 0)
        return 0;
    total = left = allowed((uint64_t)begin, total, (uint64_t)found.st_size);
    if (total == 0)
        return -1;
    for (count = 0; left > 0; count++) {
        taken[count] = pieces[count];
        if (taken[count].iov_len > left)
            taken[count].iov_len = left;
        left -= taken[count].iov_len;
    }
    uint64_t size = (uint64_t)found.st_size, from = (uint64_t)begin, to = from + total;
    uint64_t old = to < size ? to : size;
    struct power_record *record = begin_record(WRITE, old > from ? old - from : 0);
    record->node = found.st_ino;
    record->at = from, record->length = total, record->before = size;
    save_old_bytes(record, fd, from, old > from ? old : from);
    publish_record(record);
    long result = at < 0 ? SYSTEM(writev, fd, taken, count)
                         : SYSTEM(pwritev, fd, taken, count, at, 0L);
    int error = errno;
    if (result >= 0)
        record->length = (uint64_t)result;
    end(record, result > 0);
    errno = error;
    return result;
}

// Return whether `fd` is stderr and an injected fault makes writes to it fail. If so, set errno.
static int is_failing_log(int fd) {
    int64_t error = power != NULL && fd == STDERR_FILENO ? read_fault(&power->stderr_errno) : 0;
    if (error == 0)
        return 0;
    __atomic_fetch_add(&power->failed_lines, 1, __ATOMIC_RELAXED);
    errno = (int)error;
    return 1;
}

// Write to a watched file. If `at` < 0, write at the current file offset.
static ssize_t write_pieces(int fd, const struct iovec *pieces, int count, int64_t at) {
    if (count < 0 || count > VECTORS) {
        errno = EINVAL;
        return -1;
    }
    lock();
    ssize_t result = write_recorded(fd, pieces, count, at);
    unlock();
    return result;
}

static int allocate(int fd, int mode, int64_t at, int64_t length) {
    struct stat found;
    lock();
    uint64_t end_at = (uint64_t)(at + length);
    int result = fstat(fd, &found);
    uint64_t size = (uint64_t)found.st_size;
    if (result == 0 && mode == 0 && at >= 0 && length > 0 && end_at > size) {
        int64_t left = read_fault(&power->write_left);
        int is_limited = left >= 0 && power->write_errno == ENOSPC;
        if (is_limited && end_at - size > (uint64_t)left) {
            power->failed_writes++;
            unlock();
            errno = ENOSPC;
            return -1;
        }
        if (is_limited)
            update_fault(&power->write_left, left, left - (int64_t)(end_at - size));
        struct power_record *record = begin_record(CUT, 0);
        record->node = found.st_ino;
        record->at = end_at, record->before = size;
        publish_record(record);
        result = (int)SYSTEM(fallocate, fd, mode, at, length);
        end(record, result == 0);
    } else if (mode & ~FALLOC_FL_KEEP_SIZE)
        refuse("fallocate with such a mode", "a file");
    else if (result == 0)
        result = (int)SYSTEM(fallocate, fd, mode, at, length);  // does not change what is read
    unlock();
    return result;
}

// Map a watched file. Writes to the mapping cannot be observed, so all of it is recorded as written now
// and as not made durable by any sync.
static void *map(void *where, size_t size, int protection, int flags, int fd, int64_t at) {
    struct stat found;
    if (!power->mappings)
        refuse("a shared mapping that can be written", "a file");
    lock();
    if (fstat(fd, &found) == 0 && at >= 0 && at < found.st_size) {
        uint64_t left = (uint64_t)(found.st_size - at), length = size < left ? size : left;
        struct power_record *record = begin_record(WRITE, length);
        record->node = found.st_ino, record->other = 1;
        record->at = (uint64_t)at, record->length = length;
        record->before = (uint64_t)found.st_size;
        save_old_bytes(record, fd, (uint64_t)at, (uint64_t)at + length);
        publish_record(record);
        end(record, 1);
    }
    unlock();
    return (void *)SYSTEM(mmap, where, size, protection, flags, fd, at);
}

// --- syncs ---------------------------------------------------------------------------------------

// Return whether this sync should fail. The caller holds the lock.
static int fails(int folder) {
    int64_t times = read_fault(&power->sync_fail), skip = read_fault(&power->sync_skip);
    if (times == 0 || (power->sync_only == FILES && folder) ||
        (power->sync_only == FOLDERS && !folder))
        return 0;
    if (skip > 0) {
        update_fault(&power->sync_skip, skip, skip - 1);
        return 0;
    }
    if (times > 0)
        update_fault(&power->sync_fail, times, times - 1);
    power->failed_syncs++;
    if (folder)
        power->folder_spoiled = 1;
    return 1;
}

static int sync_file(int fd, int data) {
    struct stat found;
    if (power == NULL || fstat(fd, &found) != 0 || found.st_dev != power->device || !is_below(fd))
        return (int)(data ? SYSTEM(fdatasync, fd) : SYSTEM(fsync, fd));
    int folder = S_ISDIR(found.st_mode);
    lock();
    int broken = fails(folder), error = (int)power->sync_errno;
    uint64_t place = power->tail;
    struct power_record *record = begin_record(SYNC, 0);
    record->node = found.st_ino;
    record->before = (uint64_t)folder;
    publish_record(record);
    unlock();
    int64_t delay = power->delay_ns;
    if (delay > 0) {
        __atomic_fetch_add(&power->slow_syncs, 1, __ATOMIC_RELAXED);
        struct timespec left = {delay / 1000000000, delay % 1000000000};
        while (SYSTEM(nanosleep, &left, &left) != 0 && errno == EINTR)
            ;
    }
    int result = -1;
    if (!broken) {
        result = (int)(data ? SYSTEM(fdatasync, fd) : SYSTEM(fsync, fd));
        error = errno;
    }
    end(record, result == 0);
    if (result == 0 && folder && !power->folder_spoiled) {
        lock();
        drop_deleted(found.st_ino, place);
        unlock();
    }
    errno = error;
    return result;
}

static int sync_all(int fd) {
    if (power == NULL)
        return fd < 0 ? (SYSTEM(sync, 0), 0) : (int)SYSTEM(syncfs, fd);
    lock();
    struct power_record *record = begin_record(SYNC, 0);
    publish_record(record);
    unlock();
    int result = fd < 0 ? (SYSTEM(sync, 0), 0) : (int)SYSTEM(syncfs, fd);
    end(record, result == 0);
    return result;
}

#endif
