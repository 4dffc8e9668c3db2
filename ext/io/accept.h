/* Connection limit for libzmq's listening sockets, for `ext/io/accept.pyx`.
 *
 * libzmq aborts the process when accept4 fails for lack of file descriptors, and has no limit of its
 * own. A check in another thread would always come too late. So the entry for accept4 in the
 * relocation table (GOT) of the library that pyzmq has loaded is replaced with a function here. */

#include <pthread.h>
#include <string.h>

enum { ACCEPT_SOCKETS_MAX = 64, ACCEPT_MESSAGE_MAX = 128 };

typedef struct {
    int socket; /* the listening socket; -1: this rule is free */
    int reserve_divisor, reserve_max, size;
    long refused;
    char reject_message[ACCEPT_MESSAGE_MAX];
} accept_rule;

static pthread_mutex_t accept_lock = PTHREAD_MUTEX_INITIALIZER; /* protects all variables below */
static accept_rule accept_rules[ACCEPT_SOCKETS_MAX];
static int accept_used; /* rules that have ever been used */

/* Find the rule of a socket. The caller holds the lock. */
static accept_rule *accept_find(int socket)
{
    for (int i = 0; i < accept_used; i++)
        if (accept_rules[i].socket == socket) return accept_rules + i;
    return 0;
}

#if defined(__linux__) && defined(__LP64__)
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <link.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

static int accept_spare = -1; /* reserve descriptor, closed to accept and refuse when none is left */

/* Send the reject message and close the connection. The caller holds the lock. */
static void accept_refuse(accept_rule *rule, int fd)
{
    if (rule) {
        rule->refused++;
        /* The send buffer of a new connection is empty; a lost message has no consequence. */
        if (send(fd, rule->reject_message, rule->size, MSG_DONTWAIT | MSG_NOSIGNAL) < 0) {}
    }
    close(fd);
}

/* Open the reserve descriptor if there is none. The caller holds the lock. */
static void accept_keep_spare(void)
{
    if (accept_spare < 0) accept_spare = open("/dev/null", O_RDONLY | O_CLOEXEC);
}

/* Return whether enough descriptors remain. A new descriptor has the lowest free number, so at least
 * that many are in use. */
static int accept_fits(const accept_rule *rule, int fd)
{
    struct rlimit limit;
    if (getrlimit(RLIMIT_NOFILE, &limit) || limit.rlim_cur == RLIM_INFINITY) return 1;
    rlim_t reserve = limit.rlim_cur / rule->reserve_divisor;
    if (reserve > (rlim_t)rule->reserve_max) reserve = rule->reserve_max;
    return (rlim_t)fd < limit.rlim_cur - reserve;
}

/* Replacement for accept4. It reports refused connections as aborted by the peer. */
static int accept_or_refuse(int s, struct sockaddr *from, socklen_t *size, int flags)
{
    /* Each context has a thread that calls this. Without the lock, one could take the number of the
     * reserve descriptor while another has closed it. Only a socket without a rule may block. */
    pthread_mutex_lock(&accept_lock);
    int may_block = !accept_find(s);
    if (may_block) pthread_mutex_unlock(&accept_lock);
    int fd = accept4(s, from, size, flags), error = errno;
    if (may_block) pthread_mutex_lock(&accept_lock);
    if (fd < 0 && error != EMFILE) {
        pthread_mutex_unlock(&accept_lock);
        errno = error;
        return fd;
    }
    accept_rule *rule = accept_find(s);
    int fits = fd >= 0 && (!rule || accept_fits(rule, fd));
    if (fd < 0 && accept_spare >= 0) {
        close(accept_spare);
        accept_spare = -1;
        fd = accept4(s, from, size, flags);
    }
    if (!fits && fd >= 0) accept_refuse(rule, fd);
    accept_keep_spare();
    pthread_mutex_unlock(&accept_lock);
    if (fits) return fd;
    /* The connection stays in the backlog and libzmq retries at once: pause to avoid a busy loop. */
    if (fd < 0) nanosleep(&(struct timespec){0, 1000000}, 0);
    errno = ECONNABORTED;
    return -1;
}

typedef struct { uintptr_t inside; int found; } accept_search;

/* Overwrite one relocation entry, and restore the protection of pages that are read-only (RELRO). */
static int accept_replace(uintptr_t entry, uintptr_t locked_end)
{
    uintptr_t size = (uintptr_t)sysconf(_SC_PAGESIZE), page = entry & ~(size - 1);
    if (mprotect((void *)page, size, PROT_READ | PROT_WRITE)) return 0;
    __atomic_store_n((uintptr_t *)entry, (uintptr_t)accept_or_refuse, __ATOMIC_RELEASE);
    if (page + size <= locked_end) mprotect((void *)page, size, PROT_READ);
    return 1;
}

/* Callback of dl_iterate_phdr: replace accept4 in the relocations of the object that has libzmq. */
static int accept_search_object(struct dl_phdr_info *object, size_t size, void *data)
{
    accept_search *search = data;
    uintptr_t base = object->dlpi_addr, locked_end = 0, tables[2] = {0}, bytes[2] = {0};
    uintptr_t symbols = 0, names = 0;
    const ElfW(Dyn) *dynamic = 0;
    int ours = 0;
    (void)size;
    for (int i = 0; i < object->dlpi_phnum; i++) {
        const ElfW(Phdr) *part = object->dlpi_phdr + i;
        uintptr_t begin = base + part->p_vaddr, end = begin + part->p_memsz;
        if (part->p_type == PT_LOAD) ours |= search->inside >= begin && search->inside < end;
        if (part->p_type == PT_DYNAMIC) dynamic = (const void *)begin;
        if (part->p_type == PT_GNU_RELRO) locked_end = end;
    }
    if (!ours || !dynamic) return 0;
    for (; dynamic->d_tag != DT_NULL; dynamic++) {
        /* glibc has added the base to addresses already, musl has not. */
        uintptr_t value = dynamic->d_un.d_ptr, at = value < base ? value + base : value;
        if (dynamic->d_tag == DT_SYMTAB) symbols = at;
        if (dynamic->d_tag == DT_STRTAB) names = at;
        if (dynamic->d_tag == DT_JMPREL) tables[0] = at;
        if (dynamic->d_tag == DT_PLTRELSZ) bytes[0] = value;
        if (dynamic->d_tag == DT_RELA) tables[1] = at;
        if (dynamic->d_tag == DT_RELASZ) bytes[1] = value;
    }
    for (int i = 0; i < 2 && symbols && names; i++) {
        const ElfW(Rela) *entry = (const void *)tables[i], *end = entry + bytes[i] / sizeof *entry;
        for (; tables[i] && entry < end; entry++) {
            const ElfW(Sym) *symbol = (const ElfW(Sym) *)symbols + ELF64_R_SYM(entry->r_info);
            if (!strcmp((const char *)names + symbol->st_name, "accept4"))
                search->found |= accept_replace(base + entry->r_offset, locked_end);
        }
    }
    return 1;
}

/* Install the replacement. `path` is a loaded library that contains libzmq or depends on it. */
static int accept_install(const char *path)
{
    void *library = dlopen(path, RTLD_LAZY | RTLD_NOLOAD);
    accept_search search = {library ? (uintptr_t)dlsym(library, "zmq_bind") : 0, 0};
    /* Under the lock: a second thread could make a page read-only while this one writes to it. */
    pthread_mutex_lock(&accept_lock);
    if (search.inside) dl_iterate_phdr(accept_search_object, &search);
    accept_keep_spare();
    pthread_mutex_unlock(&accept_lock);
    return search.found;
}
#else
static int accept_install(const char *path) { (void)path; return 0; }
#endif

/* Add a rule for a socket. Returns 0 if all rules are in use. */
static int accept_add(int socket, int reserve_divisor, int reserve_max, const char *reject_message,
                      int size)
{
    pthread_mutex_lock(&accept_lock);
    accept_rule *rule = accept_find(-1);
    if (!rule && accept_used < ACCEPT_SOCKETS_MAX) rule = accept_rules + accept_used++;
    if (rule) {
        *rule = (accept_rule){.socket = socket, .reserve_divisor = reserve_divisor,
                              .reserve_max = reserve_max, .size = size};
        memcpy(rule->reject_message, reject_message, size);
    }
    pthread_mutex_unlock(&accept_lock);
    return rule != 0;
}

/* Return the number of refused connections. With `last`, remove the rule. */
static long accept_refused(int socket, int last)
{
    pthread_mutex_lock(&accept_lock);
    accept_rule *rule = accept_find(socket);
    long refused = rule ? rule->refused : 0;
    if (rule && last) rule->socket = -1;
    pthread_mutex_unlock(&accept_lock);
    return refused;
}
