/* Numbers of the operations of one key, and the positions of their calls and returns in time. */
#ifndef ENGINE_LINEARIZABILITY_POSITIONS_H
#define ENGINE_LINEARIZABILITY_POSITIONS_H
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

typedef struct {
    int64_t called, returned;
    int is_known; /* whether there is a return */
} linear_times;

typedef struct {
    int64_t time;
    uint32_t operation;
} linear_event;

/* Stable merge sort by time. Histories are nearly sorted, so halves that are in order are not merged. */
static void linear_sort(linear_event *events, size_t count, linear_event *spare) {
    size_t half = count / 2, left = 0, right = half, to = 0;
    if (count < 2) return;
    linear_sort(events, half, spare);
    linear_sort(events + half, count - half, spare);
    if (events[half - 1].time <= events[half].time) return;
    memcpy(spare, events, half * sizeof *events);
    while (left < half)
        events[to++] = right < count && events[right].time < spare[left].time ? events[right++]
                                                                              : spare[left++];
}

/* Number the operations: the `known` ones that returned come first, and both groups are sorted by call
 * time. `order` gets the index in `times` of each number, and `at` the positions, as `linear_search`
 * takes them. At equal times, calls come before returns. Returns < 0 without memory. */
static inline int linear_assign_positions(const linear_times *times, size_t count, size_t known,
                                          uint32_t *order, uint32_t *at) {
    linear_event *calls = malloc((count + known + count / 2 + 1) * sizeof *calls), *returns, *spare;
    uint32_t next_known = 0, next_unknown = (uint32_t)known, position = 0;
    size_t call = 0, ended = 0;
    if (!calls) return -1;
    returns = calls + count;
    spare = returns + known;
    for (size_t i = 0; i < count; i++) calls[i] = (linear_event){times[i].called, (uint32_t)i};
    linear_sort(calls, count, spare);
    for (size_t i = 0; i < count; i++) {
        const linear_times *one = times + calls[i].operation;
        uint32_t number = one->is_known ? next_known++ : next_unknown++;
        order[number] = calls[i].operation;
        calls[i].operation = number;
        if (one->is_known) returns[number] = (linear_event){one->returned, number};
    }
    linear_sort(returns, known, spare);
    while (call < count || ended < known) {
        if (call == count || (ended < known && returns[ended].time < calls[call].time)) {
            at[2 * returns[ended++].operation + 1] = position++;
        } else {
            size_t number = calls[call++].operation;
            at[number < known ? 2 * number : known + number] = position++;
        }
    }
    free(calls);
    return 0;
}

#endif
