// Wrappers of `power_loss.c` for names: finding watched files, creating, renaming and removing them.
// Each change is recorded (power_loss.h) before it is made.

#ifndef ENGINE_POWER_LOSS_NAMES_H
#define ENGINE_POWER_LOSS_NAMES_H

#include <dirent.h>
#include <fcntl.h>
#include <limits.h>

#include "power_loss.h"

#define DESCRIPTORS 65536

_Static_assert(__SIZEOF_POINTER__ == 8, "64 bits");
_Static_assert(sizeof(struct power_header) <= POWER_HEADER_BYTES, "it has room");
_Static_assert(sizeof(struct power_record) == 72, "same layout as in rollback.py");

static uint64_t nodes[DESCRIPTORS];  // descriptor -> inode of a watched file that is open for writing

// --- watched files -------------------------------------------------------------------------------

struct place {
    int fd;  // of the parent directory
    struct stat folder;
    const char *name;  // within the parent directory
    int itself;        // the path is a watched directory itself, in an unwatched parent
    char path[PATH_MAX];
};

static int below(const char *path) {
    for (const char *folder = power->folders; *folder; folder += strlen(folder) + 1) {
        size_t size = strlen(folder);
        if (strncmp(path, folder, size) == 0 && (path[size] == 0 || path[size] == '/'))
            return 1;
    }
    return 0;
}

static int path_of(int fd, char *path, size_t size) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    long got = SYSTEM(readlinkat, AT_FDCWD, link, path, size - 1);
    if (got < 0)
        return 0;
    path[got] = 0;
    return 1;
}

static int is_below(int fd) {
    char path[PATH_MAX];
    return path_of(fd, path, sizeof path) && below(path);
}

// Return whether a path is below a watched directory. If so, the caller must call `leave` afterwards.
static int find(int at, const char *path, struct place *place) {
    size_t size = path ? strlen(path) : 0;
    place->itself = 0;
    if (power == NULL || size == 0 || size >= PATH_MAX)
        return 0;
    char parent[PATH_MAX];
    while (size > 1 && path[size - 1] == '/')
        size--;
    size_t begin = size;
    while (begin > 0 && path[begin - 1] != '/')
        begin--;
    memcpy(parent, path, begin);
    strcpy(parent + begin, begin ? "" : ".");
    place->fd = (int)SYSTEM(openat, at, parent, O_PATH | O_DIRECTORY | O_CLOEXEC, 0);
    if (place->fd < 0 && (errno == EMFILE || errno == ENFILE))
        refuse("too many open files to see whether it is watched", path);
    if (place->fd < 0)
        return 0;
    if (fstat(place->fd, &place->folder) == 0 && place->folder.st_dev == power->device &&
        path_of(place->fd, place->path, sizeof place->path - NAME_MAX - 2)) {
        size_t folder = strlen(place->path);
        if (size - begin > NAME_MAX)
            size = begin + NAME_MAX;  // still too long, so the system call fails as it should
        place->path[folder] = '/';
        memcpy(place->path + folder + 1, path + begin, size - begin);
        place->path[folder + 1 + size - begin] = 0;
        place->name = place->path + folder + 1;
        place->path[folder] = 0;
        int watched = below(place->path);
        place->path[folder] = '/';
        if (watched)
            return 1;
        place->itself = below(place->path);
    }
    SYSTEM(close, place->fd);
    return 0;
}

static void leave(struct place *place) {
    int error = errno;
    SYSTEM(close, place->fd);
    errno = error;
}

static void remember_inode(int fd, uint64_t node) {
    if (fd >= DESCRIPTORS)
        refuse("too many open files", "a file");
    __atomic_store_n(&nodes[fd], node, __ATOMIC_RELEASE);
}

static void remember_copy(int from, int to) {
    if (power != NULL && from >= 0 && from < DESCRIPTORS && to >= 0 && nodes[from] != 0)
        remember_inode(to, nodes[from]);
}

static int watched(int fd) {
    struct stat found;
    return power != NULL && fd >= 0 && fd < DESCRIPTORS && nodes[fd] != 0 &&
           fstat(fd, &found) == 0 && found.st_ino == nodes[fd] && found.st_dev == power->device;
}

// --- names ---------------------------------------------------------------------------------------

static struct power_record *named(enum power_kind kind, uint64_t node, struct place *one,
                                  struct place *two, const char *kept_name) {
    uint32_t first = (uint32_t)strlen(one->path), second = two ? (uint32_t)strlen(two->path) : 0;
    uint32_t third = kept_name ? (uint32_t)strlen(kept_name) : 0;
    struct power_record *record = begin_record(kind, first + second + third);
    char *to = (char *)(record + 1);
    record->node = node;
    record->folder = one->folder.st_ino;
    record->other = two ? two->folder.st_ino : 0;
    record->first = first, record->second = second, record->third = third;
    memcpy(to, one->path, first);
    if (two)
        memcpy(to + first, two->path, second);
    if (kept_name)
        memcpy(to + first + second, kept_name, third);
    return record;
}

// Link a file that is about to be deleted into the deleted folder. Sets its name there, `kept_name`.
static void keep_deleted(struct place *place, char *kept_name, size_t size) {
    char path[POWER_TEXT + 64];
    snprintf(kept_name, size, "%llx-%llx", (unsigned long long)place->folder.st_ino,
             (unsigned long long)power->tail);
    snprintf(path, sizeof path, "%s/%s", power->deleted_folder, kept_name);
    if (SYSTEM(linkat, place->fd, place->name, AT_FDCWD, path, 0) != 0)
        refuse("it cannot be linked into the deleted_folder before it is removed", place->path);
}

// Drop the kept files that were deleted from a directory before this position of the journal: a sync
// has made their removal durable.
static void drop_deleted(uint64_t folder, uint64_t until) {
    DIR *kept_files = opendir(power->deleted_folder);
    struct dirent *entry;
    if (kept_files == NULL)
        refuse("the deleted_folder cannot be read", power->deleted_folder);
    while ((entry = readdir(kept_files)) != NULL) {
        unsigned long long folder_inode, when;
        if (sscanf(entry->d_name, "%llx-%llx", &folder_inode, &when) == 2 && folder_inode == folder &&
            when < until)
            SYSTEM(unlinkat, dirfd(kept_files), entry->d_name, 0);
    }
    closedir(kept_files);
}

static int remove_name(int at, const char *path, int flags) {
    struct place place;
    struct stat found;
    if (!find(at, path, &place)) {
        if (place.itself)
            refuse("a watched folder is removed itself", path);
        return (int)SYSTEM(unlinkat, at, path, flags);
    }
    lock();
    int result;
    char kept_name[64] = "";
    int folder = (flags & AT_REMOVEDIR) != 0;
    if (stat_of(place.fd, place.name, &found) != 0 || S_ISDIR(found.st_mode) != folder) {
        result = (int)SYSTEM(unlinkat, place.fd, place.name, flags);  // which fails
    } else {
        if (!folder)
            keep_deleted(&place, kept_name, sizeof kept_name);
        struct power_record *record =
            named(folder ? RMDIR : UNLINK, found.st_ino, &place, NULL, kept_name);
        record->at = found.st_mode & 07777;
        publish_record(record);
        result = (int)SYSTEM(unlinkat, place.fd, place.name, flags);
        end(record, result == 0);
    }
    unlock();
    leave(&place);
    return result;
}

static int rename_between(struct place *from, struct place *to, unsigned flags) {
    struct stat moved, there;
    char kept_name[64] = "";
    int exists = stat_of(to->fd, to->name, &there) == 0;
    if (stat_of(from->fd, from->name, &moved) != 0 || (exists && (flags & RENAME_NOREPLACE)) ||
        (exists && there.st_ino == moved.st_ino))
        return (int)SYSTEM(renameat2, from->fd, from->name, to->fd, to->name, flags);
    if (exists && S_ISDIR(there.st_mode))
        refuse("a rename that replaces a folder", to->path);
    if (exists)
        keep_deleted(to, kept_name, sizeof kept_name);
    struct power_record *record = named(RENAME, moved.st_ino, from, to, kept_name);
    publish_record(record);
    int result = (int)SYSTEM(renameat2, from->fd, from->name, to->fd, to->name, flags);
    end(record, result == 0);
    return result;
}

static int rename_name(int from_at, const char *from, int to_at, const char *to, unsigned flags) {
    struct place one, two;
    int first = find(from_at, from, &one), second = find(to_at, to, &two);
    if (one.itself || two.itself)
        refuse("a watched folder is renamed itself", from);
    if (!first && !second)
        return (int)SYSTEM(renameat2, from_at, from, to_at, to, flags);
    if (!first || !second)
        refuse("a rename across the border of what is watched: watch both folders", from);
    if (flags & ~(unsigned)RENAME_NOREPLACE)
        refuse("a rename with such flags", from);
    lock();
    int result = rename_between(&one, &two, flags);
    unlock();
    leave(&one);
    leave(&two);
    return result;
}

static int link_name(int from_at, const char *from, int to_at, const char *to, int flags) {
    struct place one, two;
    struct stat found;
    int first = find(from_at, from, &one), second = find(to_at, to, &two);
    if (!first && !second)
        return (int)SYSTEM(linkat, from_at, from, to_at, to, flags);
    if (!first || !second)
        refuse("a link across the border of what is watched: watch both folders", from);
    lock();
    int result;
    if (stat_of(one.fd, one.name, &found) != 0)
        result = (int)SYSTEM(linkat, one.fd, one.name, two.fd, two.name, 0);
    else {
        struct power_record *record = named(LINK, found.st_ino, &two, NULL, NULL);
        publish_record(record);
        result = (int)SYSTEM(linkat, one.fd, one.name, two.fd, two.name, 0);
        end(record, result == 0);
    }
    unlock();
    leave(&one);
    leave(&two);
    return result;
}

static int make_folder(int at, const char *path, mode_t mode) {
    struct place place;
    struct stat found;
    if (!find(at, path, &place))
        return (int)SYSTEM(mkdirat, at, path, mode);
    lock();
    struct power_record *record = named(MKDIR, 0, &place, NULL, NULL);
    if (stat_of(place.fd, place.name, &found) != 0)  // if it exists, mkdir fails and changes nothing
        publish_record(record);
    int result = (int)SYSTEM(mkdirat, place.fd, place.name, mode);
    int error = errno;
    if (result == 0 && stat_of(place.fd, place.name, &found) == 0)
        record->node = found.st_ino;
    end(record, result == 0);
    unlock();
    leave(&place);
    errno = error;
    return result;
}

static int make_special(int at, const char *path, const char *what) {
    struct place place;
    if (find(at, path, &place))
        refuse(what, place.path);
    return 1;
}

#endif
