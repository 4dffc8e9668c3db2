/* Run the parsers of fields.pyx without Python, on buffers of exactly the size they may use.
 *
 * Cases come from stdin and results go to stdout, as 64-bit numbers and as bytes after their size.
 * test_fields_sanitized.py has the order of the arguments. */
#include <stdio.h>

#include "arrow_field.h"
#include "csv_field.h"
#include "json_documents.h"

#define PATH_KEYS_MAX 8

static void *allocations[PATH_KEYS_MAX + 8]; /* of the current case */
static size_t allocation_count;

static uint8_t *allocate(size_t size) {
    /* AddressSanitizer allows access to one byte of an empty allocation. */
    uint8_t *bytes = allocations[allocation_count++] = malloc(size ? size : 1);
    if (!bytes) abort();
    return bytes + !size;
}

static uint64_t read_number(void) {
    uint64_t number;
    if (!fread(&number, sizeof number, 1, stdin)) abort();
    return number;
}

static uint8_t *read_bytes(size_t *size) {
    uint8_t *bytes = allocate(*size = read_number());
    if (fread(bytes, 1, *size, stdin) != *size) abort();
    return bytes;
}

static void write_number(uint64_t number) { fwrite(&number, sizeof number, 1, stdout); }

static void write_bytes(const void *bytes, size_t size) {
    write_number(size);
    if (size) fwrite(bytes, 1, size, stdout);
}

static field_status run_json(field_text *field) {
    json_key path[PATH_KEYS_MAX];
    size_t size;
    const uint8_t *data = read_bytes(&size);
    size_t path_size = read_number();
    for (size_t i = 0; i < path_size; i++) path[i].bytes = read_bytes(&path[i].size);
    for (size_t i = 0; i < path_size; i++) { /* the cases have indexes of one digit */
        int is_index = path[i].size == 1 && path[i].bytes[0] >= '0' && path[i].bytes[0] <= '9';
        path[i].index = is_index ? (size_t)(path[i].bytes[0] - '0') : JSON_NONE;
    }
    int as_label = (int)read_number();
    field->text = allocate(json_field_capacity(size));
    return json_field(data, size, (json_path){path, path_size, as_label, 0}, field);
}

/* The bytes consumed and `in_array` are written in place of `missing` and `empty`. */
static field_status run_lines(field_text *field) {
    size_t size;
    const uint8_t *data = read_bytes(&size);
    int in_array = (int)read_number(), is_last = (int)read_number();
    field->text = allocate(json_lines_capacity(size));
    field->missing = json_lines(data, size, is_last, &in_array, field->text, &field->size);
    field->empty = (size_t)in_array;
    return FIELD_DONE;
}

static field_status run_csv(field_text *field) {
    csv_layout layout = {.refuses_merged = 0};
    size_t size, delimiter_size;
    const uint8_t *data = read_bytes(&size);
    layout.column = read_number();
    layout.width = read_number();
    layout.delimiter = *read_bytes(&delimiter_size);
    layout.header_field = read_bytes(&layout.header_size);
    field->text = allocate(csv_field_capacity(size));
    return csv_field(data, size, &layout, field);
}

static field_status run_arrow(field_text *field) {
    arrow_slice slice = {0};
    slice.offsets = read_bytes(&slice.offsets_size);
    slice.wide = (int)read_number();
    slice.data = read_bytes(&slice.data_size);
    if (read_number()) slice.validity = read_bytes(&slice.validity_size);
    slice.offset = read_number();
    slice.length = read_number();
    if (!arrow_locate(&slice)) return FIELD_REFUSED;
    field->text = allocate(arrow_field_capacity(&slice));
    return arrow_field(&slice, field);
}

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    field_status (*run)(field_text *) = run_arrow;
    if (!strcmp(argv[1], "json")) run = run_json;
    if (!strcmp(argv[1], "lines")) run = run_lines;
    if (!strcmp(argv[1], "csv")) run = run_csv;
    for (uint64_t cases = read_number(); cases--;) {
        field_text field = {0};
        const uint8_t *separator = read_bytes(&field.separator_size);
        memcpy(field.separator, separator, field.separator_size);
        field_status status = run(&field);
        write_number(status == FIELD_DONE);
        if (status == FIELD_DONE) {
            write_bytes(field.text, field.size);
            write_bytes(field.ends, field.count * sizeof *field.ends);
            write_number(field.missing);
            write_number(field.empty);
        }
        fflush(stdout); /* after a crash, the number of results identifies the case */
        free(field.ends);
        while (allocation_count) free(allocations[--allocation_count]);
    }
    return 0;
}
