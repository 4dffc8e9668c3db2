/* Thread that sends heartbeat frames while the event loop is busy, for `ext/io/zmq_frames.pyx`.
 *
 * A ZeroMQ socket may pass from one thread to another only across a memory barrier. So the event
 * loop takes `lock` whenever it uses a socket that has a heartbeat frame. The heartbeat thread
 * never takes the GIL. */

#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#ifdef __APPLE__
#include <mach/mach.h>
#endif

typedef struct heartbeat {
    struct heartbeat *next;
    void *socket;
    size_t size;
    char frame[];
} heartbeat;

typedef struct {
    pthread_mutex_t lock;
    pthread_cond_t wake;
    pthread_t thread, loop;
    struct timespec interval;
    heartbeat *first;
    /* `beats` and `cpu_time` count from the start of the event loop's current iteration. */
    long long iteration, beats, cpu_time, cpu_time_max;
    int is_working, is_stopping;
} heartbeats;

/* Return the CPU time of a thread, in nanoseconds. */
static long long heartbeats_cpu_time(pthread_t thread)
{
#ifdef __APPLE__
    thread_basic_info_data_t info = {0};
    mach_msg_type_number_t count = THREAD_BASIC_INFO_COUNT;
    thread_info(pthread_mach_thread_np(thread), THREAD_BASIC_INFO, (thread_info_t)&info, &count);
    return info.user_time.seconds * 1000000000LL + info.user_time.microseconds * 1000LL;
#else
    clockid_t clock;
    struct timespec time;
    if (pthread_getcpuclockid(thread, &clock) || clock_gettime(clock, &time)) return 0;
    return time.tv_sec * 1000000000LL + time.tv_nsec;
#endif
}

static void heartbeats_send(heartbeats *h)
{
    h->beats++;
    for (heartbeat *one = h->first; one; one = one->next) {
        frames_message message;
        if (frames_make(&message, one->size)) return;
        memcpy(frames_data(&message), one->frame, one->size);
        if (frames_send(&message, one->socket, 0)) frames_close(&message);
    }
}

static void *heartbeats_run(void *argument)
{
    heartbeats *h = argument;
    pthread_mutex_lock(&h->lock);
    while (!h->is_stopping) {
        if (!h->is_working) {
            pthread_cond_wait(&h->wake, &h->lock);
            if (h->is_stopping) break;
        }
        long long iteration = h->iteration;
        pthread_mutex_unlock(&h->lock);
        long long before = heartbeats_cpu_time(h->loop);
        nanosleep(&h->interval, 0);
        long long used = heartbeats_cpu_time(h->loop) - before;
        pthread_mutex_lock(&h->lock);
        if (used > 0 && h->is_working && h->iteration == iteration && h->cpu_time < h->cpu_time_max) {
            h->cpu_time += used;
            heartbeats_send(h);
        }
    }
    pthread_mutex_unlock(&h->lock);
    return 0;
}

/* Start the heartbeat thread. The caller must be the thread of the event loop. Both times are in
 * nanoseconds. Returns 0 or an errno. */
static int heartbeats_start(heartbeats *h, long long interval, long long cpu_time_max)
{
    sigset_t all, before;
    pthread_attr_t attributes;
    h->interval = (struct timespec){interval / 1000000000, interval % 1000000000};
    h->cpu_time_max = cpu_time_max, h->loop = pthread_self();
    pthread_mutex_init(&h->lock, 0);
    pthread_cond_init(&h->wake, 0);
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, 1 << 19);
    sigfillset(&all); /* signals must go to the event loop's thread, to interrupt its wait */
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int error = pthread_create(&h->thread, &attributes, heartbeats_run, h);
    pthread_sigmask(SIG_SETMASK, &before, 0);
    pthread_attr_destroy(&attributes);
    return error;
}

static void heartbeats_lock(heartbeats *h) { if (h) pthread_mutex_lock(&h->lock); }
static void heartbeats_unlock(heartbeats *h) { if (h) pthread_mutex_unlock(&h->lock); }

/* Set the heartbeat frame of a socket, or remove it if `size` is 0. Returns -1 if an allocation
 * fails. */
static int heartbeats_set(heartbeats *h, void *socket, const char *frame, size_t size)
{
    heartbeat **link = &h->first, *new = size ? malloc(sizeof *new + size) : 0;
    if (size && !new) return -1;
    pthread_mutex_lock(&h->lock);
    while (*link && (*link)->socket != socket) link = &(*link)->next;
    heartbeat *old = *link;
    if (old) *link = old->next;
    if (new) {
        new->next = h->first, new->socket = socket, new->size = size;
        memcpy(new->frame, frame, size);
        h->first = new;
    }
    pthread_mutex_unlock(&h->lock);
    free(old);
    return 0;
}

/* Note that the event loop begins (`is_working`) or ends an iteration. Returns how often heartbeats
 * were sent since the previous call. */
static long long heartbeats_turn(heartbeats *h, int is_working)
{
    pthread_mutex_lock(&h->lock);
    long long beats = h->beats;
    h->is_working = is_working, h->iteration++, h->beats = h->cpu_time = 0;
    pthread_mutex_unlock(&h->lock);
    if (is_working) pthread_cond_signal(&h->wake);
    return beats;
}

static void heartbeats_stop(heartbeats *h)
{
    pthread_mutex_lock(&h->lock);
    h->is_working = 0, h->is_stopping = 1;
    pthread_mutex_unlock(&h->lock);
    pthread_cond_signal(&h->wake);
    pthread_join(h->thread, 0);
    while (h->first) heartbeats_set(h, h->first->socket, 0, 0);
}
