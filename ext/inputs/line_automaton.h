/* Aho-Corasick automaton with a full transition table, which stops at the first match. */
#ifndef ENGINE_LINE_AUTOMATON_H
#define ENGINE_LINE_AUTOMATON_H
#include <stdint.h>
#include <stdlib.h>

#define LINE_MATCH 0 /* the state at the end of any literal; it has no transitions */

/* At least one byte, in lower case if case is ignored. */
typedef struct {
    const uint8_t *bytes;
    size_t size;
} line_literal;

/* A state is the index of its row in `next`. The row has an entry for each class of bytes. */
typedef struct {
    uint32_t *next;
    uint32_t root; /* the second row, so also the length of a row */
    uint16_t class_of[256];
} line_automaton;

/* Give each byte of the literals a class, and the others class 0. Returns the class count. */
static uint32_t line_classify(uint16_t *class_of, const line_literal *literals, size_t count,
                              int ignore_case) {
    uint16_t classes = 1;
    for (const line_literal *literal = literals; literal < literals + count; literal++)
        for (size_t i = 0; i < literal->size; i++)
            if (!class_of[literal->bytes[i]]) class_of[literal->bytes[i]] = classes++;
    if (ignore_case)
        for (int letter = 'a'; letter <= 'z'; letter++) class_of[letter - 32] = class_of[letter];
    return classes;
}

/* Fill a zeroed automaton. No literal is a prefix of another. Returns 0 if memory is lacking. */
static int line_automaton_build(line_automaton *automaton, const line_literal *literals,
                                size_t count, int ignore_case) {
    const uint32_t root = line_classify(automaton->class_of, literals, count, ignore_case);
    const uint32_t leaf = 1; /* stands for LINE_MATCH in the trie, where 0 is a missing edge */
    size_t rows = 2;
    for (size_t i = 0; i < count; i++) rows += literals[i].size - 1;
    if (rows > UINT32_MAX / root) return 0;
    uint32_t *next = automaton->next = calloc(rows * root, sizeof *next);
    struct { uint32_t state, suffix; } *queue = malloc(rows * sizeof *queue);
    if (!next || !queue) return free(queue), 0;
    automaton->root = root;

    uint32_t last = root;
    for (const line_literal *literal = literals; literal < literals + count; literal++) {
        uint32_t state = root;
        for (size_t i = 0; i < literal->size; i++) {
            uint32_t *edge = &next[state + automaton->class_of[literal->bytes[i]]];
            if (!*edge) *edge = i + 1 == literal->size ? leaf : (last += root);
            state = *edge;
        }
    }

    /* Breadth first, so the row of a state's longest proper suffix is complete before its own. */
    queue[0].state = root;
    for (size_t head = 0, tail = 1; head < tail; head++)
        for (uint32_t column = 0; column < root; column++) {
            uint32_t *edge = &next[queue[head].state + column];
            uint32_t suffix = head ? next[queue[head].suffix + column] : root;
            if (*edge == leaf) {
                *edge = LINE_MATCH;
            } else if (!*edge || suffix == LINE_MATCH) {
                *edge = suffix;
            } else {
                queue[tail].state = *edge;
                queue[tail++].suffix = suffix;
            }
        }
    free(queue);
    return 1;
}

#endif
