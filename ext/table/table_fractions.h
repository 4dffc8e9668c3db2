/* Formats a double exactly as Python's format(value, ".8") does, but without the GIL. */
#ifndef ENGINE_TABLE_FRACTIONS_H
#define ENGINE_TABLE_FRACTIONS_H
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "table_lines.h"

#define FRACTION_DIGITS 8

/* Round a non-negative value to FRACTION_DIGITS significant digits. Write them to `digits`, and
 * return the decimal exponent of the first one.
 *
 * Scaling by an exact power of ten errs by less than 1e-8, which is precise enough to round nearly
 * all values. snprintf rounds the others. Only its digits and exponent are used, since its decimal
 * point depends on the locale. */
static int table_round_fraction(char *digits, double value) {
    static const double powers[] = {1e0, 1e1, 1e2,  1e3,  1e4,  1e5,  1e6,  1e7,  1e8,  1e9,
                                    1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19};
    if (value >= 1e-11 && value < 1e7) {
        int shift = 1;
        while (value * powers[shift] < 1e7) shift++;
        double scaled = value * powers[shift];
        uint64_t nearest = (uint64_t)(scaled + 0.5);
        if (nearest < 100000000 && fabs(scaled - (double)nearest) < 0.499999) {
            table_put_digits(digits, table_digits(nearest));
            return FRACTION_DIGITS - 1 - shift;
        }
    }
    char rounded[48];
    snprintf(rounded, sizeof rounded, "%.*e", FRACTION_DIGITS - 1, value);
    const char *exponent_text = strrchr(rounded, 'e');
    digits[0] = rounded[0];
    memcpy(digits + 1, exponent_text - (FRACTION_DIGITS - 1), FRACTION_DIGITS - 1);
    return atoi(exponent_text + 1);
}

/* Write a finite value to `text`, and return its length, which is at most 15. `text` must have room
 * for 23 bytes. */
static size_t table_format_fraction(char *text, double value) {
    char digits[FRACTION_DIGITS], *to = text;
    int exponent = table_round_fraction(digits, fabs(value)), count = FRACTION_DIGITS;
    while (count > 1 && digits[count - 1] == '0') count--;

    if (signbit(value)) *to++ = '-';
    if (exponent < -4 || exponent >= FRACTION_DIGITS - 1) { /* 1.25e-05 */
        *to++ = digits[0];
        if (count > 1) *to++ = '.';
        for (int at = 1; at < count; at++) *to++ = digits[at];
        *to++ = 'e';
        *to++ = exponent < 0 ? '-' : '+';
        if (abs(exponent) < 10) *to++ = '0';
        to = table_put_decimal(to, (uint64_t)abs(exponent));
    } else if (exponent < 0) { /* 0.00125 */
        *to++ = '0';
        *to++ = '.';
        for (int zeros = -exponent - 1; zeros; zeros--) *to++ = '0';
        for (int at = 0; at < count; at++) *to++ = digits[at];
    } else { /* 12.5 and 1250.0 */
        int at = 0;
        while (at <= exponent) *to++ = digits[at++];
        *to++ = '.';
        do *to++ = digits[at++];
        while (at < count);
    }
    return (size_t)(to - text);
}

#endif
