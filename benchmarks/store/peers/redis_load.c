/* Load generator for any Redis commands: redis_load PORT SECONDS CLIENTS REPLIES REQUEST...
 *
 * Each REQUEST is RESP with REPLIES commands, and has CLIENTS connections that send it again when
 * all its replies have arrived. Prints JSON: the requests of each kind that have succeeded, and its
 * own CPU seconds. An error ends the run.
 */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { BUFFER_BYTES = 4096, EVENTS_MAX = 256, FIRST_REQUEST = 5 };

typedef struct {
    int socket, kind;
    size_t size;
    char received[BUFFER_BYTES];
} Client;

static void fail(const char *what) {
    fprintf(stderr, "redis_load: %s\n", what);
    exit(1);
}

static double seconds_of(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

/* Return the end of `count` replies, or NULL if they are incomplete. */
static const char *skip_replies(const char *at, const char *end, long count) {
    for (; count > 0; count--) {
        const char *line_end = memchr(at, '\n', (size_t)(end - at));
        if (!line_end) return NULL;
        long length = *at == '$' || *at == '*' ? atol(at + 1) : -1;
        long bytes = *at == '$' && length >= 0 ? length + 2 : 0;
        if (*at == '*' && length > 0) count += length;
        if (bytes > end - line_end - 1) return NULL;
        at = line_end + 1 + bytes;
    }
    return at;
}

static void send_request(Client *client, const char *request) {
    size_t size = strlen(request);
    client->size = 0;
    if (write(client->socket, request, size) != (ssize_t)size) fail("cannot send");
}

static void connect_client(Client *client, int port, int poller) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons((uint16_t)port)};
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = client};
    int yes = 1;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    client->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(client->socket, (struct sockaddr *)&address, sizeof address))
        fail("cannot connect");
    setsockopt(client->socket, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    epoll_ctl(poller, EPOLL_CTL_ADD, client->socket, &event);
}

int main(int argc, char **argv) {
    if (argc <= FIRST_REQUEST) fail("usage: PORT SECONDS CLIENTS REPLIES REQUEST...");
    char **requests = argv + FIRST_REQUEST;
    int kinds = argc - FIRST_REQUEST, count = kinds * atoi(argv[3]), poller = epoll_create1(0);
    long replies = atol(argv[4]), *done = calloc((size_t)kinds, sizeof *done);
    Client *clients = calloc((size_t)count, sizeof *clients);
    if (!done || !clients) fail("no memory");
    for (int i = 0; i < count; i++) {
        clients[i].kind = i % kinds;
        connect_client(&clients[i], atoi(argv[1]), poller);
    }
    double deadline = seconds_of(CLOCK_MONOTONIC) + atof(argv[2]);
    for (int i = 0; i < count; i++) send_request(&clients[i], requests[clients[i].kind]);
    while (seconds_of(CLOCK_MONOTONIC) < deadline) {
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(poller, events, EVENTS_MAX, 1);
        for (int i = 0; i < ready; i++) {
            Client *client = events[i].data.ptr;
            char *text = client->received;
            size_t room = BUFFER_BYTES - 1 - client->size;
            ssize_t size = read(client->socket, text + client->size, room);
            if (size <= 0) fail("a connection was closed, or a reply is too long");
            text[client->size += (size_t)size] = 0;
            if (!skip_replies(text, text + client->size, replies)) continue;
            if (*text == '-') fail(text);
            done[client->kind]++;
            send_request(client, requests[client->kind]);
        }
    }
    printf("{\"done\": [");
    for (int kind = 0; kind < kinds; kind++) printf("%s%ld", kind ? ", " : "", done[kind]);
    printf("], \"cpu\": %f}\n", seconds_of(CLOCK_PROCESS_CPUTIME_ID));
    return 0;
}
