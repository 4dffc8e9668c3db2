/* Prefix tree of all texts that were read, as the states of an append-only text. A text that is not a
 * prefix of any read text is LINEAR_OUTSIDE: no read observed it or anything it can grow to, so all
 * such texts are one state. */
#ifndef ENGINE_LINEARIZABILITY_PREFIX_TREE_H
#define ENGINE_LINEARIZABILITY_PREFIX_TREE_H
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define LINEAR_OUTSIDE UINT64_MAX

typedef struct {
    uint32_t child, sibling; /* 0 is none, since the root is never a child */
    uint8_t byte;
} linear_tree_node;

typedef struct {
    linear_tree_node *nodes;
    size_t count, capacity;
    uint32_t *path; /* the node of each prefix of `last` */
    size_t path_length, path_room;
    uint8_t *last; /* the last added text that was not a prefix of the one before it */
} linear_tree;

static inline int linear_tree_begin(linear_tree *tree) {
    memset(tree, 0, sizeof *tree);
    tree->capacity = 256;
    tree->nodes = calloc(tree->capacity, sizeof *tree->nodes);
    tree->count = 1;
    return tree->nodes ? 0 : -1;
}

static inline void linear_tree_end(linear_tree *tree) {
    free(tree->nodes);
    free(tree->path);
    free(tree->last);
    memset(tree, 0, sizeof *tree);
}

static inline int linear_tree_reserve(linear_tree *tree, size_t length) {
    if (tree->count + length > UINT32_MAX) return -1;
    if (tree->count + length > tree->capacity) {
        size_t capacity = 2 * (tree->count + length);
        linear_tree_node *nodes = realloc(tree->nodes, capacity * sizeof *nodes);
        if (!nodes) return -1;
        tree->nodes = nodes;
        tree->capacity = capacity;
    }
    if (length > tree->path_room) {
        uint32_t *path = realloc(tree->path, 2 * length * sizeof *path);
        if (!path) return -1;
        tree->path = path;
        uint8_t *last = realloc(tree->last, 2 * length);
        if (!last) return -1;
        tree->last = last;
        tree->path_room = 2 * length;
    }
    return 0;
}

/* Return the child with this byte, or 0. */
static inline uint32_t linear_tree_child(const linear_tree *tree, uint32_t parent, uint8_t byte) {
    uint32_t child = tree->nodes[parent].child;
    while (child && tree->nodes[child].byte != byte) child = tree->nodes[child].sibling;
    return child;
}

/* Add a text and return its state, or < 0 without memory. Successive reads of a growing text share
 * most of their bytes, so only the rest after the prefix shared with `last` is looked up. */
static inline int64_t linear_tree_insert(linear_tree *tree, const uint8_t *text, size_t length) {
    size_t shared = 0, both = length < tree->path_length ? length : tree->path_length;
    uint32_t at;
    while (shared + 16 <= both && !memcmp(text + shared, tree->last + shared, 16)) shared += 16;
    while (shared < both && text[shared] == tree->last[shared]) shared++;
    at = shared ? tree->path[shared - 1] : 0;
    if (shared == length) return at;
    if (linear_tree_reserve(tree, length) < 0) return -1;
    for (size_t i = shared; i < length; i++) {
        uint32_t child = linear_tree_child(tree, at, text[i]);
        if (!child) {
            child = (uint32_t)tree->count++;
            tree->nodes[child] = (linear_tree_node){0, tree->nodes[at].child, text[i]};
            tree->nodes[at].child = child;
        }
        tree->path[i] = at = child;
    }
    memcpy(tree->last + shared, text + shared, length - shared);
    tree->path_length = length;
    return at;
}

/* The state after `text` is appended to the one at `state`. */
static inline uint64_t linear_tree_walk(const linear_tree *tree, uint64_t state,
                                        const uint8_t *text, size_t length) {
    uint32_t at;
    if (state == LINEAR_OUTSIDE) return LINEAR_OUTSIDE;
    at = (uint32_t)state;
    for (size_t i = 0; i < length; i++) {
        at = linear_tree_child(tree, at, text[i]);
        if (!at) return LINEAR_OUTSIDE;
    }
    return at;
}

#endif
