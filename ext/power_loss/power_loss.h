// Undo journal of `power_loss.c`: a file of the test harness, which every process under test maps and
// which outlives them. Before anything below a watched directory changes, a record with the old state
// is written.
//
// Every change holds one lock, so that records are in the order of the changes, and each record is
// complete before its change begins. The lock is robust: if a process is killed while it holds the
// lock, with its last change half done, the others continue. A sync holds the lock only while it writes
// its record; it covers all records before that one.
//
// In engine/testing/chaos/power_loss, `rollback.py` reads the records and `controller.py` writes the
// header.

#ifndef ENGINE_POWER_LOSS_H
#define ENGINE_POWER_LOSS_H

#include <errno.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define POWER_MAGIC 0x31524557504e45ULL  // "ENPWER1"
#define POWER_TEXT 1024
#define REFUSED 97  // exit code of a process that tried an operation that cannot be undone

// Python accesses these fields by their index: `WORDS` of controller.py has the same order.
struct power_header {
    uint64_t magic, capacity, tail, last, attached, ready, device, folder_spoiled, refused;
    int64_t delay_ns, sync_skip, sync_fail, sync_only, sync_errno;
    int64_t write_left, write_errno, write_growth, shorten, mappings, stderr_errno;
    uint64_t slow_syncs, failed_syncs, failed_writes, short_writes, failed_lines;
    uint64_t unused[39];
    char deleted_folder[POWER_TEXT];  // keeps deleted files; same file system, not watched itself
    char folders[4 * POWER_TEXT];     // watched directories, NUL-terminated, then an empty string
    char refusal[POWER_TEXT / 2];     // message about the refused operation, if `refused`
    pthread_mutex_t lock;
};

#define POWER_HEADER_BYTES 8192

enum power_kind { WRITE = 1, CUT, CREATE, LINK, UNLINK, RENAME, MKDIR, RMDIR, SYNC };
enum power_state { BEGUN, DONE, FAILED };
enum { ANY, FILES, FOLDERS };  // values of `sync_only`

// Followed by two paths and the name of the kept deleted file; or, for WRITE and CUT, by the old bytes
// at `at`: `first` of them, or none if they were all 0.
struct power_record {
    uint32_t size;  // including the data behind it; a multiple of 8
    uint16_t kind, state;
    uint64_t node;           // inode that is changed or synced; SYNC: 0 for all
    uint64_t folder, other;  // inodes of the parent directories; WRITE: 1 if no sync makes it durable
    uint64_t at;             // WRITE: offset; CUT: the new size; RMDIR: the mode
    uint64_t length;         // WRITE, CUT: bytes changed
    uint64_t before;         // WRITE, CUT: the old size; SYNC: 1 for a directory
    uint32_t first, second, third;  // bytes behind the record
    uint32_t pid;
};

static struct power_header *power;  // NULL if this process is not under test

// --- system calls that bypass the wrappers -------------------------------------------------------

static long (*power_syscall)(long, ...);

#define SYSTEM(name, ...) power_syscall(SYS_##name, __VA_ARGS__)

static int stat_of(int fd, const char *name, struct stat *found) {
    if (name == NULL)
        return fstat(fd, found);
    return fstatat(fd, name, found, AT_SYMLINK_NOFOLLOW);
}

// Write a message to stderr and to the journal's header, and exit.
static void refuse(const char *what, const char *path) {
    char text[POWER_TEXT / 2];
    int size = snprintf(text, sizeof text, "power: %s: %s\n", path, what);
    if (size >= (int)sizeof text)
        size = sizeof text - 1;
    if (power != NULL && !__atomic_exchange_n(&power->refused, 1, __ATOMIC_ACQ_REL)) {
        memcpy(power->refusal, text, (size_t)size);
        power->refusal[size] = 0;
    }
    (void)!SYSTEM(write, 2, text, (size_t)size);
    _exit(REFUSED);
}

// --- records -------------------------------------------------------------------------------------

static struct power_record *record_at(uint64_t place) {
    return (struct power_record *)((char *)power + place);
}

// Begin a record with room for `behind` bytes of data. The caller holds the lock.
static struct power_record *begin_record(enum power_kind kind, uint64_t behind) {
    uint64_t size = (sizeof(struct power_record) + behind + 7) & ~7ULL;
    if (power->tail + size + sizeof(struct power_record) > power->capacity)
        refuse("the journal is full: lose power sooner, or give it a higher limit", "the journal");
    struct power_record *record = record_at(power->tail);
    memset(record, 0, sizeof *record);
    record->size = (uint32_t)size;
    record->kind = kind;
    record->pid = (uint32_t)getpid();
    if (size > UINT32_MAX)
        refuse("more than 4 GiB are changed at once", "the journal");
    return record;
}

// Make the record visible to the harness.
static void publish_record(struct power_record *record) {
    uint64_t place = power->tail;
    if (record->kind != SYNC)
        __atomic_store_n(&power->last, place, __ATOMIC_RELEASE);
    __atomic_store_n(&power->tail, place + record->size, __ATOMIC_RELEASE);
}

static void end(struct power_record *record, int good) {
    __atomic_store_n(&record->state, good ? DONE : FAILED, __ATOMIC_RELEASE);
}

// Determine whether the last change was made, after a process was killed while it held the lock.
static void resolve_last_change(void) {
    struct power_record *record = power->last ? record_at(power->last) : NULL;
    if (record == NULL || record->state != BEGUN)
        return;
    char path[4096];
    struct stat found;
    int there = 0;
    if (record->kind != WRITE && record->kind != CUT && record->first < sizeof path) {
        memcpy(path, (char *)(record + 1), record->first);
        path[record->first] = 0;
        there = stat_of(AT_FDCWD, path, &found) == 0;
    }
    if (record->kind == CREATE || record->kind == MKDIR)
        record->node = there ? found.st_ino : 0;
    int made = record->kind == CREATE || record->kind == MKDIR || record->kind == LINK;
    int gone = record->kind == UNLINK || record->kind == RMDIR;
    end(record, made ? there : gone ? !there
                : record->kind == RENAME ? !there || found.st_ino != record->node
                                         : 1);
}

static void lock(void) {
    int error = pthread_mutex_lock(&power->lock);
    if (error == EOWNERDEAD) {
        resolve_last_change();
        pthread_mutex_consistent(&power->lock);
    } else if (error != 0)
        refuse("its lock is broken", "the journal");
}

static void unlock(void) {
    pthread_mutex_unlock(&power->lock);
}

// Append the bytes of a file from `at` to `end` to an unpublished record.
static void save_old_bytes(struct power_record *record, int fd, uint64_t at, uint64_t end) {
    char *to = (char *)(record + 1);
    uint64_t wanted = end - at, done = 0;
    while (done < wanted) {
        long got = SYSTEM(pread64, fd, to + done, wanted - done, at + done);
        if (got < 0)
            refuse("what is about to be overwritten cannot be read", "a file");
        if (got == 0)
            break;  // end of the file
        done += (uint64_t)got;
    }
    memset(to + done, 0, wanted - done);
    int zeros = wanted == 0 || (to[0] == 0 && memcmp(to, to + 1, wanted - 1) == 0);
    record->first = zeros ? 0 : (uint32_t)wanted;
    record->size = (uint32_t)((sizeof *record + record->first + 7) & ~7U);
}

#endif
