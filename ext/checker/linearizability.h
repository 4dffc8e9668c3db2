/* Linearizability search for one key: Wing and Gong's algorithm with Lowe's set of visited
 * configurations.
 *
 * Calls and returns form a linked list in the order of their times. An operation may be linearized
 * next if its call comes before the first return in the list; it is then unlinked. Operations of
 * unknown outcome have no return and are in a list of their own: they need not take effect, so they
 * are tried after all others, and only where they change the state.
 *
 * If an operation that never changes the state may come next and is legal, no other is tried in its
 * place: any legal order from here stays legal if that operation is moved or added to its front. */
#ifndef ENGINE_LINEARIZABILITY_H
#define ENGINE_LINEARIZABILITY_H
#include "linearizability_visited.h"
#include "linearizability_positions.h"
#include "linearizability_prefix_tree.h"
#include <time.h>

enum {
    LINEAR_READ,   /* legal in state a */
    LINEAR_WRITE,  /* always legal; the state becomes b */
    LINEAR_COMPARE_AND_SET,   /* legal in state a, which becomes b */
    LINEAR_COMPARE_FAILED, /* legal in all states except a */
    LINEAR_COMPARE_AND_SET_UNKNOWN,  /* always legal; state a becomes b */
    LINEAR_APPEND, /* always legal; appends text number a */
    /* For these, a state is version << 32 | value, or 0 without a key. a is the expected version, b
     * the new state. */
    LINEAR_PUT,
    LINEAR_PUT_VERSION_MISMATCH, /* legal if the key exists with another version than a */
    LINEAR_PUT_UNKNOWN,
    LINEAR_CALLBACK, /* decided by the callback `call` */
    LINEAR_KINDS
};

enum { LINEAR_OK, LINEAR_ILLEGAL, LINEAR_TRIES, LINEAR_CONFIGURATIONS, LINEAR_SECONDS,
       LINEAR_FAILED = -1, LINEAR_NO_MEMORY = -2 };

enum { LINEAR_CLOCK_EVERY = 1 << 10, LINEAR_POLL_EVERY = 1 << 16, LINEAR_EXPECTED_MAX = 1 << 12 };

typedef struct {
    uint64_t a, b;
    int kind;
} linear_step;

typedef struct {
    const uint8_t *bytes;
    size_t length;
} linear_text;

/* A legal order: a shorter one and one more operation. Order 0 is the empty one. */
typedef struct {
    uint32_t prefix, operation, length;
} linear_order;

typedef struct {
    uint64_t before;
    uint32_t operation; /* index, with the bit LINEAR_UNKNOWN if its outcome is unknown */
    uint32_t limit;     /* for unknown outcomes: position of the first return */
    uint32_t order, longest; /* with `explain`: the order up to here, and its longest extension */
} linear_frame;

#define LINEAR_UNKNOWN (UINT32_C(1) << 31)

typedef struct {
    uint32_t next, before;
} linear_link;

typedef struct {
    /* Input. Operations of known outcome come first; both groups are sorted by call time. */
    size_t known, unknown;
    const linear_step *steps;
    const uint32_t *twins; /* for unknown outcomes: previous operation with the same step, or itself */
    const uint32_t *at;    /* positions of calls and returns, then of calls with unknown outcome */
    const linear_tree *tree;
    const linear_text *texts;
    int (*call)(void *self, size_t operation, uint64_t state, uint64_t *after);
    int (*poll)(void *self);
    void *self;
    uint64_t tries_max, configurations_max;
    int64_t deadline; /* CLOCK_MONOTONIC, nanoseconds; 0 is none */
    int explain;
    /* Search state. */
    uint64_t state, tries;
    linear_link *links;    /* call 2k and return 2k + 1, then the head */
    linear_link *unlinked; /* operations of unknown outcome, then their head */
    uint64_t *done, *unknown_done, *key;
    size_t low, window, unknown_words, depth;
    linear_frame *frames;
    linear_order *orders; /* with `explain`: one for each visited configuration */
    size_t order_count, order_capacity;
    uint32_t *longest; /* longest order that contains each operation, or 0 */
    linear_visited memory;
} linear_search;

static inline int64_t linear_now(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
}

static inline void linear_ring(linear_link *links, size_t count) {
    for (size_t i = 0; i <= count; i++) {
        links[i].next = (uint32_t)(i == count ? 0 : i + 1);
        links[i].before = (uint32_t)(i == 0 ? count : i - 1);
    }
}

/* Link calls and returns by their positions, which are unique. The window is the maximum number of
 * operations, counted from any operation, that were called before that one returned. */
static inline int linear_chain(linear_search *s) {
    size_t nodes = 2 * s->known, places = nodes + s->unknown, called = 0, widest = 1;
    uint32_t last = (uint32_t)nodes, *of = malloc((places + 1) * sizeof *of);
    if (!of) return -1;
    memset(of, 0xFF, (places + 1) * sizeof *of);
    for (size_t i = 0; i < nodes; i++) of[s->at[i]] = (uint32_t)i;
    for (size_t place = 0; place < places; place++) {
        uint32_t node = of[place];
        if (node == UINT32_MAX) continue;
        if (!(node & 1)) called++;
        else if (called - node / 2 > widest) widest = called - node / 2;
        s->links[last].next = node;
        s->links[node].before = last;
        last = node;
    }
    s->links[last].next = (uint32_t)nodes;
    s->links[nodes].before = last;
    s->window = (widest + 63) / 64;
    free(of);
    return 0;
}

static inline int linear_begin(linear_search *s) {
    size_t count = s->known + s->unknown;
    size_t expected = count < LINEAR_EXPECTED_MAX ? count : LINEAR_EXPECTED_MAX;
    s->unknown_words = (s->unknown + 63) / 64;
    s->links = malloc((2 * s->known + 1) * sizeof *s->links);
    s->unlinked = malloc((s->unknown + 1) * sizeof *s->unlinked);
    s->unknown_done = calloc(s->unknown_words + 1, sizeof *s->unknown_done);
    s->frames = malloc((count + 1) * sizeof *s->frames);
    s->longest = calloc(count + 1, sizeof *s->longest);
    s->orders = calloc(1, sizeof *s->orders);
    s->order_count = s->order_capacity = 1;
    if (!s->links || !s->unlinked || !s->unknown_done || !s->frames || !s->longest || !s->orders ||
        linear_chain(s) < 0)
        return LINEAR_NO_MEMORY;
    linear_ring(s->unlinked, s->unknown);
    s->done = calloc(s->known / 64 + s->window + 2, sizeof *s->done);
    s->key = calloc(2 + s->window + s->unknown_words, sizeof *s->key);
    if (!s->done || !s->key ||
        linear_visited_begin(&s->memory, 2 + s->window + s->unknown_words, expected) < 0)
        return LINEAR_NO_MEMORY;
    return 0;
}

static inline void linear_end(linear_search *s) {
    free(s->links);
    free(s->unlinked);
    free(s->done);
    free(s->unknown_done);
    free(s->key);
    free(s->frames);
    free(s->orders);
    free(s->longest);
    linear_visited_end(&s->memory);
}

/* Apply an operation. Returns 1 and the next state if its result is legal in this state, else 0. */
static inline int linear_try(linear_search *s, size_t operation, uint64_t *after) {
    const linear_step *step = s->steps + operation;
    uint64_t state = s->state;
    *after = state;
    switch (step->kind) {
    case LINEAR_READ: return state == step->a;
    case LINEAR_WRITE: *after = step->b; return 1;
    case LINEAR_COMPARE_AND_SET: *after = step->b; return state == step->a;
    case LINEAR_COMPARE_FAILED: return state != step->a;
    case LINEAR_COMPARE_AND_SET_UNKNOWN: if (state == step->a) *after = step->b; return 1;
    case LINEAR_APPEND:
        *after = linear_tree_walk(s->tree, state, s->texts[step->a].bytes,
                                  s->texts[step->a].length);
        return 1;
    case LINEAR_PUT: *after = step->b; return state >> 32 == step->a;
    case LINEAR_PUT_VERSION_MISMATCH: return state && state >> 32 != step->a;
    case LINEAR_PUT_UNKNOWN: if (state >> 32 == step->a) *after = step->b; return 1;
    default: return s->call(s->self, operation, state, after);
    }
}

static inline void linear_unlink(linear_link *links, uint32_t node) {
    links[links[node].before].next = links[node].next;
    links[links[node].next].before = links[node].before;
}

static inline void linear_relink(linear_link *links, uint32_t node) {
    links[links[node].before].next = node;
    links[links[node].next].before = node;
}

static inline int linear_is_new(linear_search *s, uint64_t after) {
    size_t word = s->low >> 6, shift = s->low & 63;
    uint64_t *key = s->key;
    key[0] = s->low + 1;
    key[1] = after;
    for (size_t i = 0; i < s->window; i++) {
        uint64_t bits = s->done[word + i] >> shift;
        if (shift) bits |= s->done[word + i + 1] << (64 - shift);
        key[2 + i] = bits;
    }
    memcpy(key + 2 + s->window, s->unknown_done, s->unknown_words * sizeof *key);
    return linear_visited_add(&s->memory, key);
}

static inline void linear_mark(linear_search *s, uint32_t number) {
    if (number & LINEAR_UNKNOWN) {
        number &= ~LINEAR_UNKNOWN;
        s->unknown_done[number >> 6] |= UINT64_C(1) << (number & 63);
        return;
    }
    s->done[number >> 6] |= UINT64_C(1) << (number & 63);
    while (s->low < s->known && s->done[s->low >> 6] >> (s->low & 63) & 1) s->low++;
}

static inline void linear_unmark(linear_search *s, uint32_t number) {
    if (number & LINEAR_UNKNOWN) {
        number &= ~LINEAR_UNKNOWN;
        s->unknown_done[number >> 6] &= ~(UINT64_C(1) << (number & 63));
        return;
    }
    s->done[number >> 6] &= ~(UINT64_C(1) << (number & 63));
    if (number < s->low) s->low = number;
}

/* Return whether an identical operation of unknown outcome must be linearized before this one.
 * Identical operations are interchangeable, so only the order of their calls is searched. This does
 * not hold when the longest order of each operation is wanted. */
static inline int linear_twin_first(const linear_search *s, uint32_t index) {
    uint32_t twin = s->twins[index];
    return twin != index && !s->explain && !(s->unknown_done[twin >> 6] >> (twin & 63) & 1);
}

/* Record the order that ends with the top frame. Returns 1, or LINEAR_NO_MEMORY. */
static inline int linear_add_order(linear_search *s, uint32_t operation) {
    linear_frame *top = s->frames + s->depth - 1;
    uint32_t prefix = s->depth > 1 ? top[-1].order : 0;
    if (s->order_count == s->order_capacity) {
        size_t capacity = 2 * s->order_capacity;
        linear_order *orders =
            capacity > UINT32_MAX ? NULL : realloc(s->orders, capacity * sizeof *orders);
        if (!orders) return LINEAR_NO_MEMORY;
        s->orders = orders;
        s->order_capacity = capacity;
    }
    top->order = top->longest = (uint32_t)s->order_count++;
    s->orders[top->order] = (linear_order){prefix, operation, (uint32_t)s->depth};
    return 1;
}

static inline void linear_keep_longer(const linear_search *s, uint32_t *longest, uint32_t order) {
    if (s->orders[order].length > s->orders[*longest].length) *longest = order;
}

/* Linearize an operation next. Returns 1 on success, 0 if it is illegal here or the configuration was
 * visited before, and < 0 to abort the search. */
static inline int linear_next(linear_search *s, uint32_t number, uint32_t limit) {
    int unknown = (number & LINEAR_UNKNOWN) != 0, fresh;
    uint32_t index = number & ~LINEAR_UNKNOWN;
    size_t operation = unknown ? s->known + index : index;
    uint64_t after;
    int right;
    if (unknown && linear_twin_first(s, index)) return 0;
    right = linear_try(s, operation, &after);
    s->tries++;
    if (right <= 0) return right;
    if (unknown && after == s->state) return 0;
    linear_mark(s, number);
    fresh = linear_is_new(s, after);
    if (fresh <= 0) {
        linear_unmark(s, number);
        return fresh < 0 ? LINEAR_NO_MEMORY : 0;
    }
    if (unknown) {
        linear_unlink(s->unlinked, index);
    } else {
        linear_unlink(s->links, 2 * index);
        linear_unlink(s->links, 2 * index + 1);
    }
    s->frames[s->depth++] = (linear_frame){s->state, number, limit, 0, 0};
    s->state = after;
    return s->explain ? linear_add_order(s, (uint32_t)operation) : 1;
}

static inline linear_frame linear_backtrack(linear_search *s) {
    linear_frame frame = s->frames[--s->depth];
    uint32_t index = frame.operation & ~LINEAR_UNKNOWN;
    if (frame.operation & LINEAR_UNKNOWN) {
        linear_relink(s->unlinked, index);
    } else {
        linear_relink(s->links, 2 * index + 1);
        linear_relink(s->links, 2 * index);
    }
    linear_unmark(s, frame.operation);
    s->state = frame.before;
    if (s->explain) {
        linear_keep_longer(s, s->longest + s->orders[frame.order].operation, frame.longest);
        if (s->depth) linear_keep_longer(s, &s->frames[s->depth - 1].longest, frame.longest);
    }
    return frame;
}

static inline size_t linear_operation(const linear_search *s, size_t depth) {
    uint32_t number = s->frames[depth].operation;
    return number & LINEAR_UNKNOWN ? s->known + (number & ~LINEAR_UNKNOWN) : number;
}

static inline int linear_is_read_only(const linear_search *s, size_t operation) {
    int kind = s->steps[operation].kind;
    return kind == LINEAR_READ || kind == LINEAR_COMPARE_FAILED || kind == LINEAR_PUT_VERSION_MISMATCH;
}

/* Return the call to try first: that of a legal read-only operation, or else the earliest one. */
static inline uint32_t linear_first_call(linear_search *s) {
    const uint32_t head = (uint32_t)(2 * s->known), first = s->links[head].next;
    uint64_t after;
    for (uint32_t node = first; node != head && !(node & 1); node = s->links[node].next)
        if (linear_is_read_only(s, node >> 1) && linear_try(s, node >> 1, &after)) return node;
    return first;
}

/* Return 0, or the limit that was reached. */
static inline int linear_check_limits(linear_search *s) {
    if (s->tries >= s->tries_max) return LINEAR_TRIES;
    if (s->memory.count >= s->configurations_max) return LINEAR_CONFIGURATIONS;
    if (s->tries % LINEAR_CLOCK_EVERY == 0 && s->deadline && linear_now() >= s->deadline)
        return LINEAR_SECONDS;
    if (s->tries % LINEAR_POLL_EVERY == 0 && s->poll(s->self) < 0) return LINEAR_FAILED;
    return 0;
}

/* Search depth-first until all operations of known outcome are linearized or all orders were tried. */
static inline int linear_run(linear_search *s) {
    const uint32_t end = (uint32_t)(2 * s->known), none = (uint32_t)s->unknown;
    uint32_t node = linear_first_call(s), unknown_done = none, limit = 0;
    int certain = 1, found;
    uint64_t after;
    while (s->low < s->known) {
        if (certain && node & 1) { /* the first return: operations called after it cannot come next */
            certain = 0;
            limit = s->at[node];
            unknown_done = s->unlinked[none].next;
        }
        if (!certain && (unknown_done == none || s->at[end + unknown_done] > limit)) {
            if (!s->depth) return LINEAR_ILLEGAL;
            linear_frame frame = linear_backtrack(s);
            limit = frame.limit;
            if (frame.operation & LINEAR_UNKNOWN) {
                unknown_done = s->unlinked[frame.operation & ~LINEAR_UNKNOWN].next;
            } else if (linear_is_read_only(s, frame.operation)) {
                unknown_done = none; /* it had no alternative */
            } else {
                certain = 1;
                node = s->links[2 * frame.operation].next;
            }
            continue;
        }
        if ((found = linear_check_limits(s))) return found;
        found = linear_next(s, certain ? node >> 1 : unknown_done | LINEAR_UNKNOWN, limit);
        if (found < 0) return found;
        if (found) {
            certain = 1;
            node = linear_first_call(s);
        } else if (!certain) {
            unknown_done = s->unlinked[unknown_done].next;
        } else if (linear_is_read_only(s, node >> 1) && linear_try(s, node >> 1, &after)) {
            certain = 0; /* it leads to a visited configuration, and has no alternative */
            unknown_done = none;
        } else {
            node = s->links[node].next;
        }
    }
    return LINEAR_OK;
}

#endif
