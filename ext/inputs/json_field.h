/* Extracts one field from JSON lines. Accepts only lines that Python's `json.loads` accepts.
 *
 * Each parsing function returns the position after what it has parsed, or NULL for invalid input.
 * Every string is decoded to the end of the output, and stays there only if it is the wanted field.
 * Decoding never makes a string longer, so the output never grows faster than the input is read. */
#ifndef ENGINE_JSON_FIELD_H
#define ENGINE_JSON_FIELD_H
#include "field_text.h"

#define JSON_DEPTH_MAX 200  /* far below Python's recursion limit */
#define JSON_DIGITS_MAX 640 /* the lowest limit that sys.set_int_max_str_digits() accepts */
#define JSON_NONE SIZE_MAX

typedef struct {
    const uint8_t *bytes; /* valid UTF-8 without U+FFFD, to which a malformed key could decode */
    size_t size;
    /* the array item that the key selects; JSON_NONE: look for the key in every item */
    size_t index;
} json_key;

typedef struct {
    const json_key *keys;
    size_t size;
    int as_label;        /* commas join several values */
    int refuses_objects; /* at the end of the path, unless they are empty */
} json_path;

/* Return the size of the output buffer for `size` bytes of input. Two bytes follow each value. The
 * quotes of a string make up for them, but a number has none. */
static inline size_t json_field_capacity(size_t size) { return 2 * size + 2; }

/* Return the byte at `at`, or a newline at the end of the block. */
static inline uint8_t json_peek(const uint8_t *at, const uint8_t *end) {
    return usually(at < end) ? *at : '\n';
}

static inline const uint8_t *json_skip_spaces(const uint8_t *at, const uint8_t *end) {
    while (at < end && *at <= ' ' && (*at == ' ' || *at == '\t' || *at == '\r')) at++;
    return at;
}

/* --- strings ---------------------------------------------------------------------------------- */

static const uint8_t json_escapes[256] = {
    ['"'] = '"',  ['\\'] = '\\', ['/'] = '/',  ['b'] = '\b',
    ['f'] = '\f', ['n'] = '\n',  ['r'] = '\r', ['t'] = '\t'};

/* Tables for the four positions of a \uXXXX. The entry of a hexadecimal digit is the complement of
 * its value at that position, and that of any other byte is 0. */
#define JSON_HEX(unit) {                                                                    \
    ['0'] = ~(0 * unit),  ['1'] = ~(1 * unit),  ['2'] = ~(2 * unit),  ['3'] = ~(3 * unit),  \
    ['4'] = ~(4 * unit),  ['5'] = ~(5 * unit),  ['6'] = ~(6 * unit),  ['7'] = ~(7 * unit),  \
    ['8'] = ~(8 * unit),  ['9'] = ~(9 * unit),  ['a'] = ~(10 * unit), ['b'] = ~(11 * unit), \
    ['c'] = ~(12 * unit), ['d'] = ~(13 * unit), ['e'] = ~(14 * unit), ['f'] = ~(15 * unit), \
    ['A'] = ~(10 * unit), ['B'] = ~(11 * unit), ['C'] = ~(12 * unit), ['D'] = ~(13 * unit), \
    ['E'] = ~(14 * unit), ['F'] = ~(15 * unit)}
static const uint32_t json_hex_digits[4][256] = {
    JSON_HEX(0x1000u), JSON_HEX(0x100u), JSON_HEX(0x10u), JSON_HEX(0x1u)};

/* Return the value of four hexadecimal digits, or more than 0xFFFF if a byte is not such a
 * digit. */
static inline uint32_t json_hex(const uint8_t *at) {
    return ~(json_hex_digits[0][at[0]] & json_hex_digits[1][at[1]] & json_hex_digits[2][at[2]] &
             json_hex_digits[3][at[3]]);
}

static inline int json_is_unicode_escape(const uint8_t *at, const uint8_t *end) {
    return end - at >= 6 && !memcmp(at, "\\u", 2);
}

/* Decode one \uXXXX, or two that are a surrogate pair. Refuses the lone surrogates that Python
 * writes for bytes which it could not decode. */
static inline const uint8_t *json_unicode_escape(const uint8_t *at, const uint8_t *end,
                                                 uint8_t **output) {
    uint8_t *out = *output;
    uint32_t code = json_hex(at + 2);
    at += 6;
    if (rarely(code < 0x80)) {
        *out++ = (uint8_t)code;
    } else if (code < 0x800) {
        *out++ = (uint8_t)(0xC0 | code >> 6);
        *out++ = 0x80 | (code & 0x3F);
    } else {
        uint8_t lead = 0xE0;
        if (rarely(code >= 0xD800)) {
            if (code > 0xFFFF || (code >= 0xDC80 && code <= 0xDCFF)) return NULL;
            uint32_t low = code < 0xDC00 && json_is_unicode_escape(at, end) ? json_hex(at + 2) : 0;
            if (low >= 0xDC00 && low < 0xE000) {
                code = 0x10000 + ((code & 0x3FF) << 10 | (low & 0x3FF));
                at += 6;
                *out++ = (uint8_t)(0xF0 | code >> 18);
                lead = 0x80;
            } else if (code < 0xE000) {
                code = 0xFFFD;
            }
        }
        *out++ = lead | (code >> 12 & 0x3F);
        *out++ = 0x80 | (code >> 6 & 0x3F);
        *out++ = 0x80 | (code & 0x3F);
    }
    *output = out;
    return at;
}

/* Return the mask of the quotes, backslashes and control characters in `size` bytes. */
static inline uint64_t json_special_bytes(const uint8_t *at, int size) {
    uint64_t mask = 0;
    for (int i = 0; i < size; i += FIELD_VECTOR) {
        field_vector bytes = field_load(at + i);
        field_vector special = (field_vector)((bytes == '"') | (bytes == '\\') | (bytes <= 0x1F));
        mask |= field_mask(special) << i;
    }
    return mask;
}

/* Decode the \uXXXX at `at`, and further ones that follow closely, as they do in a non-Latin
 * script. One mask locates the escapes of several words, so that no branch depends on the length of
 * a word. */
static inline const uint8_t *json_unicode_escapes(const uint8_t *at, const uint8_t *end,
                                                  uint8_t **out) {
    at = json_unicode_escape(at, end, out);
    if (!at || !json_is_unicode_escape(at, end)) return at;
    while (end - at >= 64 + FIELD_VECTOR) {
        const uint8_t *window = at;
        uint64_t mask = json_special_bytes(window, 64);
        if (!mask) break;
        for (; mask; mask &= mask - 1) {
            const uint8_t *escape = window + __builtin_ctzll(mask);
            size_t plain = (size_t)(escape - at); /* wraps around after a surrogate pair */
            if (rarely(plain > FIELD_VECTOR || memcmp(escape, "\\u", 2))) return at;
            memcpy(*out, at, FIELD_VECTOR);
            *out += plain;
            if (!(at = json_unicode_escape(escape, end, out))) return NULL;
        }
    }
    return at;
}

/* Decode the string whose opening quote is just before `at` into `text`, and set `*size`. Returns
 * the position after the closing quote, or NULL if the string is invalid. */
static inline const uint8_t *json_string(const uint8_t *at, const uint8_t *end, uint8_t *text,
                                         size_t *size) {
    uint8_t *out = text;
    for (;;) {
        if (usually(end - at >= 2 * FIELD_VECTOR)) {
            uint64_t mask = json_special_bytes(at, 2 * FIELD_VECTOR);
            memcpy(out, at, 2 * FIELD_VECTOR);
            size_t plain = mask ? (size_t)__builtin_ctzll(mask) : 2 * FIELD_VECTOR;
            at += plain, out += plain;
            if (!mask) continue;
        } else {
            while (at < end && *at != '"' && *at != '\\' && *at >= ' ') *out++ = *at++;
            if (at == end) return NULL;
        }
        if (*at == '"') break;
        if (json_is_unicode_escape(at, end)) {
            if (!(at = json_unicode_escapes(at, end, &out))) return NULL;
        } else {
            if (*at != '\\' || !(*out++ = json_escapes[json_peek(at + 1, end)])) return NULL;
            at += 2;
        }
    }
    *size = (size_t)(out - text);
    return at + 1;
}

/* --- numbers and constants -------------------------------------------------------------------- */

static inline const uint8_t *json_digits(const uint8_t *begin, const uint8_t *end) {
    const uint8_t *at = begin;
    while (at < end && *at >= '0' && *at <= '9') at++;
    return at == begin ? NULL : at;
}

static inline const uint8_t *json_constant(const uint8_t *at, const uint8_t *end,
                                           const char *name) {
    size_t size = strlen(name);
    return (size_t)(end - at) >= size && !memcmp(at, name, size) ? at + size : NULL;
}

static inline const uint8_t *json_number(const uint8_t *begin, const uint8_t *end) {
    begin += json_peek(begin, end) == '-';
    const uint8_t *at = json_digits(begin, end), *integer_end = at;
    if (!at) return json_constant(begin, end, "Infinity");
    if (*begin == '0' && at - begin > 1) return NULL;
    if (json_peek(at, end) == '.' && !(at = json_digits(at + 1, end))) return NULL;
    if ((json_peek(at, end) | 0x20) == 'e') {
        uint8_t sign = json_peek(++at, end);
        return json_digits(at + (sign == '+' || sign == '-'), end);
    }
    return at == integer_end && at - begin > JSON_DIGITS_MAX ? NULL : at;
}

static inline const uint8_t *json_scalar(const uint8_t *at, const uint8_t *end) {
    switch (json_peek(at, end)) {
    case 't': return json_constant(at, end, "true");
    case 'f': return json_constant(at, end, "false");
    case 'n': return json_constant(at, end, "null");
    case 'N': return json_constant(at, end, "NaN");
    default: return json_number(at, end);
    }
}

/* --- records ---------------------------------------------------------------------------------- */

typedef struct {
    uint8_t closer;
    size_t step;    /* how many keys of the path lead to this container, or JSON_NONE */
    size_t items;   /* in an array: the number of items so far */
    uint8_t *texts; /* where the output for the values inside this container begins */
} json_container;

/* Parse one JSON value and the spaces after it. Append each text that it has at `path` to
 * `*output`, followed by the two bytes of `field_joiner`. Returns the position after the spaces, or
 * NULL. */
static inline const uint8_t *json_record(const uint8_t *at, const uint8_t *end, json_path path,
                                         uint8_t **output) {
    json_container stack[JSON_DEPTH_MAX + 1], *open = stack; /* stack[0] is not used */
    uint8_t *out = *output;
    size_t step = 0, size; /* `step`: how many keys of the path lead to the next value */
    for (;;) {
        uint8_t first = json_peek(at, end);
        int opened = 0;
        if (first == '"') {
            if (!(at = json_string(at + 1, end, out, &size))) return NULL;
            if (step == path.size) {
                memcpy(out + size, field_joiner(path.as_label), 2);
                out += size + 2;
            }
        } else if (first == '{' || first == '[') {
            if (open == stack + JSON_DEPTH_MAX) return NULL;
            *++open = (json_container){first == '{' ? '}' : ']', step, 0, out};
            at = json_skip_spaces(at + 1, end);
            opened = json_peek(at, end) != open->closer;
            if (rarely(step == path.size) && first == '{' && opened && path.refuses_objects)
                return NULL;
        } else {
            const uint8_t *begin = at;
            if (!(at = json_scalar(at, end))) return NULL;
            if (rarely(step == path.size) && (first | 0x20) != 'n') { /* neither null nor NaN */
                memcpy(out, begin, size = (size_t)(at - begin));
                memcpy(out + size, field_joiner(path.as_label), 2);
                out += size + 2;
            }
        }
        while (!opened) {
            at = json_skip_spaces(at, end);
            if (open == stack) return *output = out, at;
            uint8_t next = json_peek(at, end);
            if (next == ',') {
                at = json_skip_spaces(at + 1, end);
                break;
            }
            if (next != open->closer) return NULL;
            at++, open--;
        }
        step = open->step;
        const json_key *key = step < path.size ? path.keys + step : NULL;
        if (open->closer == ']') {
            if (key && key->index != JSON_NONE)
                step = open->items++ == key->index ? step + 1 : JSON_NONE;
            continue;
        }
        if (json_peek(at, end) != '"') return NULL;
        if (!(at = json_string(at + 1, end, out, &size))) return NULL;
        if (key && size == key->size && !memcmp(out, key->bytes, size))
            step++, out = open->texts; /* the last of equal keys wins */
        else
            step = JSON_NONE;
        at = json_skip_spaces(at, end);
        if (json_peek(at, end) != ':') return NULL;
        at = json_skip_spaces(at + 1, end);
    }
}

/* Append the value at `path` of each JSON line to `field`. Returns FIELD_REFUSED if a line is
 * invalid, or exceeds a limit of this parser. */
static field_status json_field(const uint8_t *data, size_t size, json_path path,
                               field_text *field) {
    const uint8_t *end = data + size;
    for (size_t line = 0; line < size;) {
        const uint8_t *at = json_skip_spaces(field_skip_boms(data + line, end), end);
        if (json_peek(at, end) != '\n') {
            uint8_t *text = field->text + field->size, *out = text;
            at = json_record(at, end, path, &out);
            if (!at || json_peek(at, end) != '\n') return FIELD_REFUSED;
            size_t found = (size_t)(out - text);
            if (!(found ? field_append(field, found - 2) : field_append_missing(field)))
                return FIELD_NO_MEMORY;
        }
        line = (size_t)(at - data) + 1;
    }
    return FIELD_DONE;
}

#endif
