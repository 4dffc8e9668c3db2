/* The line kernel without Python, for emulated processors: line_driver FILE SORTED_LITERAL...
 * Prints the fastest level, the number of lines and whether they are UTF-8, then the selection. */
#include <stdio.h>

#include "line_levels.h"

int main(int argc, char **argv) {
    static uint8_t text[1 << 20], selected[sizeof text];
    const line_level *level = &line_levels[line_usable_levels() - 1];
    FILE *file = fopen(argv[1], "rb");
    line_filter filter = {0};
    line_literal literals[argc];
    for (int i = 2; i < argc; i++)
        literals[i - 2] = (line_literal){(const uint8_t *)argv[i], strlen(argv[i])};
    if (!file || !line_filter_build(&filter, literals, (size_t)argc - 2, 0)) return 1;
    size_t size = fread(text, 1, sizeof text, file);
    printf("%s %zu %d\n", level->name, level->count(text, size), level->is_utf8(text, size));
    fwrite(selected, 1, line_select(&filter, level->scan, text, size, selected), stdout);
    line_filter_free(&filter);
    return 0;
}
