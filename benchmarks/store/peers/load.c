/* Closed-loop load generator: each client keeps one request outstanding.
 *
 *     load PROTOCOL ADDRESS CONNECTIONS CLIENTS SECONDS BYTES
 *
 * It is the yardstick of `engine bench kv` (generator.py). PROTOCOL is `put` or `get`, at a replica
 * of the store: keys of 16 bytes, 10 000 of them, and values of BYTES. Each client has a session of
 * its own. Requests of clients that share a connection are sent in common frames, as in
 * `engine.kv.client`. Prints one JSON object, in which `load_cores` is the CPU use of this program.
 * It implements ZMTP itself (`zmtp.h`).
 */
#include <sys/resource.h>
#include <time.h>

#include "zmtp.h"

enum { PROBE = 7 }; /* message kind of keep-alive requests */

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec * 1e-9;
}

/* Return the CPU seconds of this process so far. */
static double processor(void) {
    struct rusage u;
    getrusage(RUSAGE_SELF, &u);
    return u.ru_utime.tv_sec + u.ru_stime.tv_sec + (u.ru_utime.tv_usec + u.ru_stime.tv_usec) * 1e-6;
}

/* Read an unsigned msgpack integer, or the length of an array. */
static const uint8_t *number(const uint8_t *at, uint64_t *value) {
    uint8_t byte = *at++;
    int bytes = 0;
    if (byte < 0x80) return *value = byte, at;
    if (byte >= 0x90 && byte < 0xa0) return *value = byte & 15, at;
    if (byte >= 0xcc && byte <= 0xcf) bytes = 1 << (byte - 0xcc);
    else if (byte == 0xdc || byte == 0xdd) bytes = byte == 0xdc ? 2 : 4;
    else zmtp_die("malformed response");
    for (*value = 0; bytes; bytes--) *value = *value << 8 | *at++;
    return at;
}

enum { KEYS = 10000 };
enum { READ = 0, WRITE = 1, FRAME_BYTES = 1 << 17, SHARED_MAX = 256, NO_CLIENT = -1 };
static int mode_of_load, clients, connections;
static size_t size;
static uint8_t (*header)[28];
static double *began, *took;
static long done, taken, latencies_max;

/* Session (16 bytes) and the last sequence of a client, for puts. */
static uint8_t (*session)[16];
static uint64_t *sequence, random_state = 88172645463325252u;

/* Queued gets and puts of each connection: first and last client, and their number. A frame carries the
 * number of its first client; `next_of` links the clients in it. */
static struct { int first, last, many; } (*queued)[2];
static int *next_of;

static void queue_request(int client) {
    int mode = mode_of_load;
    int at = client % connections;
    if (queued[at][mode].many++) next_of[queued[at][mode].last] = client;
    else queued[at][mode].first = client;
    queued[at][mode].last = client, next_of[client] = NO_CLIENT;
    began[client] = now();
}

static uint8_t *put_request(uint8_t *at, int client, int mode) {
    random_state ^= random_state << 13, random_state ^= random_state >> 7, random_state ^= random_state << 17;
    if (mode == WRITE) {
        *at++ = 0x96, *at++ = 0xc4, *at++ = 16, memcpy(at, session[client], 16), at += 16;
        *at++ = 0xcf, zmtp_big(at, ++sequence[client], 8), at += 8;
        *at++ = 2;
    } else {
        *at++ = 0x92, *at++ = 32;
    }
    *at++ = 0xc4, *at++ = 16, memcpy(at, "key-", 4), at += 4;
    at += sprintf((char *)at, "%012d", (int)(random_state % KEYS));
    if (mode == READ) return at;
    *at++ = 0xc5, zmtp_big(at, size, 2), at += 2, memset(at, 7, size), at += size, *at++ = 0;
    return at;
}

static void send_bytes(int connection, uint8_t *what, size_t bytes) {
    zmtp_send(&zmtp_lines[connection], what, bytes, 0);
}

/* Send a connection's queued requests, as many as fit in a frame. */
static void send_frame(int connection, int mode) {
    static uint8_t room_of_head[ZMTP_HEAD + FRAME_BYTES], *out = room_of_head + ZMTP_HEAD;
    size_t most = (FRAME_BYTES - 256) / (size + 128);
    int many = queued[connection][mode].many, client = queued[connection][mode].first;
    if (many > SHARED_MAX) many = SHARED_MAX;
    if ((size_t)many > most) many = (int)most;
    uint8_t *at = out + 28, *count, *from;
    *at++ = 0x92, *at++ = mode == READ, *at++ = 0xc6, count = at, at += 4, from = at;
    *at++ = 0xdc, zmtp_big(at, (uint64_t)many + 1, 2), at += 2;
    *at++ = 0xcf, zmtp_big(at, (uint64_t)client, 8), at += 8;
    for (int n = 1;; n++, client = next_of[client]) {
        at = put_request(at, client, mode);
        if (n == many) break;
    }
    queued[connection][mode].first = next_of[client], queued[connection][mode].many -= many;
    next_of[client] = NO_CLIENT;
    zmtp_big(count, (uint64_t)(at - from), 4);
    memcpy(out, header[connection], 24);
    uint32_t bytes = (uint32_t)(at - out - 28);
    memcpy(out + 24, &bytes, 4);
    send_bytes(connection, out, (size_t)(at - out));
}

static void send_store(int connection) {
    for (int mode = READ; mode <= WRITE; mode++)
        while (queued[connection][mode].many) send_frame(connection, mode);
}

static void on_response(uint64_t client) {
    if (client >= (uint64_t)clients) return;
    done++;
    if (taken < latencies_max) took[taken++] = now() - began[client];
    queue_request((int)client);
}

/* Print the reason of a rejection, which is the only text in it, and exit. */
static void print_rejection(const uint8_t *at, int bytes) {
    fprintf(stderr, "load: rejected: ");
    for (int i = 0; i < bytes; i++)
        if (at[i] >= ' ' && at[i] < 127) fputc(at[i], stderr);
    fputc('\n', stderr);
    exit(3);
}

/* Skip an integer, a string or bytes. */
static const uint8_t *skip_value(const uint8_t *at) {
    uint8_t byte = *at;
    uint64_t bytes = 0;
    if (byte < 0x80 || byte == 0xc0 || byte >= 0xe0) return at + 1;
    if (byte >= 0xcc && byte <= 0xcf) return at + 1 + (1 << (byte - 0xcc));
    if (byte < 0xc4 || byte > 0xc6) zmtp_die("malformed result");
    for (int wide = 1 << (byte - 0xc4); wide; wide--) bytes = bytes << 8 | *++at;
    return at + 1 + bytes;
}

/* Handle [sender, [frame, …]], where a frame has a request number and a result for each request. */
static void handle_responses(const uint8_t *at) {
    uint64_t count, frames, fields, value;
    at = number(at, &count);
    at = number(at, &value);
    at = number(at, &frames);
    while (frames--) {
        if (*at < 0xc4 || *at > 0xc6) zmtp_die("no frame");
        at += 1 + (1 << (*at - 0xc4));
        at = number(at, &count);
        at = number(at, &value);
        int client = value < (uint64_t)clients ? (int)value : NO_CLIENT, then;
        for (; --count; client = then) {
            at = number(at, &fields);
            if (client == NO_CLIENT || fields < 2 || *at) /* all keys exist */
                zmtp_die("a request was refused, or a key is missing");
            while (fields--) at = skip_value(at);
            then = next_of[client];
            on_response((uint64_t)client);
        }
        if (client != NO_CLIENT) zmtp_die("a request has no outcome");
    }
}

static void handle_message(const uint8_t *at, int bytes) {
    if (at[5] == PROBE) return;
    if (at[5] == 146) print_rejection(at + 28, bytes - 28);
    if (at[5] != 161) zmtp_die("unexpected message kind");
    handle_responses(at + 28);
}

static int ascending(const void *a, const void *b) {
    double x = *(const double *)a, y = *(const double *)b;
    return x < y ? -1 : x > y;
}

/* Receive all messages of a connection, and send its clients' next requests. */
static void receive(zmtp_connection *from) {
    const uint8_t *answer;
    size_t bytes;
    zmtp_read(from);
    while ((answer = zmtp_next_message(from, &bytes))) handle_message(answer, (int)bytes);
    send_store((int)(from - zmtp_lines));
}

/* Send the handshake, and keep the envelope header of the response: cluster and link. */
static void handshake(int at) {
    zmtp_connection *line = &zmtp_lines[at];
    uint8_t room_of_head[ZMTP_HEAD + 64] = {0}, *hello = room_of_head + ZMTP_HEAD;
    uint8_t *body = hello + 28, *end = body;
    memcpy(hello, "ENGW\1\1", 6);
    memcpy(end, "\x94\xa6" "client\xff\0\xc4\x10", 12), end += 12; /* role, node -1, incarnation 0 */
    for (int i = 0; i < 16; i++) *end++ = (uint8_t)(rand() >> 7);
    uint32_t bytes = (uint32_t)(end - body);
    memcpy(hello + 24, &bytes, 4);
    send_bytes(at, hello, 28 + bytes);
    const uint8_t *answer;
    size_t got;
    do { /* skip keep-alive requests */
        while (!(answer = zmtp_next_message(line, &got))) zmtp_read(line);
    } while (got >= 28 && answer[5] == PROBE);
    if (got < 28 || answer[5] != 4) zmtp_die("handshake refused");
    memcpy(header[at], answer, 28);
    header[at][5] = 160;
}

int main(int count, char **argument) {
    if (count != 7) zmtp_die("load PROTOCOL ADDRESS CONNECTIONS CLIENTS SECONDS BYTES");
    mode_of_load = strcmp(argument[1], "put") ? READ : WRITE;
    connections = atoi(argument[3]), clients = atoi(argument[4]);
    double seconds = atof(argument[5]);
    size = (size_t)atol(argument[6]);
    latencies_max = 1L << 23;
    took = malloc(sizeof *took * (size_t)latencies_max);
    began = calloc((size_t)clients, sizeof *began);
    header = calloc((size_t)connections, sizeof *header);
    queued = calloc((size_t)connections, sizeof *queued);
    next_of = calloc((size_t)clients, sizeof *next_of);
    srand((unsigned)(now() * 1e6) ^ (unsigned)getpid() << 16); /* sessions of its own */
    session = calloc((size_t)clients, 16), sequence = calloc((size_t)clients, 8);
    random_state ^= (uint64_t)time(NULL) << 20 ^ (uint64_t)clients;
    for (int client = 0; client < clients; client++)
        for (int i = 8; i < 16; i++) session[client][i] = (uint8_t)(rand() >> 7);
    zmtp_open(connections);
    for (int at = 0; at < connections; at++) {
        zmtp_dial(&zmtp_lines[at], argument[2]);
        handshake(at);
    }
    double begin = now(), end = begin + seconds, warm = begin + seconds / 10, counted = 0, used = 0;
    long before = 0;
    for (int client = 0; client < clients; client++) queue_request(client);
    for (int i = 0; i < connections; i++) send_store(i);
    for (;;) {
        double at = now();
        if (!counted && at > warm) counted = at, before = done, taken = 0, used = processor();
        if (at > end) break;
        struct epoll_event ready[128];
        int many = zmtp_await(ready, 128);
        for (int i = 0; i < many; i++) receive(ready[i].data.ptr);
    }
    double wall = now() - counted;
    used = processor() - used;
    qsort(took, (size_t)taken, sizeof *took, ascending);
    if (!taken) zmtp_die("nothing was done");
    printf("{\"ops\": %.0f, \"p50_ms\": %.3f, \"p99_ms\": %.3f, \"max_ms\": %.3f, \"done\": %ld, "
           "\"load_cores\": %.3f}\n",
           (done - before) / wall, took[taken / 2] * 1e3, took[(long)(taken * .99)] * 1e3,
           took[taken - 1] * 1e3, done, used / wall);
    return 0;
}
