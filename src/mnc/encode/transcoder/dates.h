/* Writes dates in ISO 8601. */

#pragma once

#include "json.h"

static const int64_t LAST_DATE_MS = 253402300799999; /* 9999-12-31T23:59:59.999Z */

/* Whether relaxed Extended JSON writes this date as text, which it does from 1970 to 9999. */
static bool is_iso_date(int64_t since_1970_ms)
{
    return since_1970_ms >= 0 && since_1970_ms <= LAST_DATE_MS;
}

/* Divides and rounds down, as Python does. The remainder is never negative. */
INLINE int64_t divide(int64_t number, int64_t divisor, uint32_t *remainder)
{
    int64_t rest = number % divisor;
    *remainder = (uint32_t)(rest < 0 ? rest + divisor : rest);
    return number / divisor - (rest < 0);
}

/* Writes a date as in RFC 3339. Years before 1 and after 9999 get a sign and at least six digits.
   Without `keeps_zeros`, the fraction has no trailing zeros, as Extended JSON requires. */
static char *put_date(char *out, int64_t since_1970_ms, bool keeps_zeros)
{
    /* Count years from 1 March, which puts the leap day last. 400 years have 146,097 days, and 1970
       began 719,468 days after 1 March of the year 0. */
    uint32_t ms, day;
    int64_t cycle = divide(divide(since_1970_ms, 86400000, &ms) + 719468, 146097, &day);
    uint32_t year_of_cycle = (day - day / 1460 + day / 36524 - day / 146096) / 365;
    day -= 365 * year_of_cycle + year_of_cycle / 4 - year_of_cycle / 100;
    uint32_t month = (5 * day + 2) / 153;
    day -= (153 * month + 2) / 5;
    int64_t year = 400 * cycle + year_of_cycle + (month > 9);
    month = month > 9 ? month - 9 : month + 3;
    if (year >= 1 && year <= 9999)
        out = put_pair(put_pair(out, (uint64_t)year / 100), (uint64_t)year % 100);
    else
        out = put_digits(put(out, year < 0 ? "-" : "+"), (uint64_t)(year < 0 ? -year : year), 6);
    const uint32_t parts[] = {month, day + 1, ms / 3600000, ms / 60000 % 60, ms / 1000 % 60};
    for (size_t i = 0; i < 5; i++) {
        *out++ = "--T::"[i];
        out = put_pair(out, parts[i]);
    }
    if (ms % 1000 || keeps_zeros) {
        *out++ = '.';
        *out++ = (char)('0' + ms % 1000 / 100);
        out = put_pair(out, ms % 100);
        while (out[-1] == '0' && !keeps_zeros)
            out--;
    }
    *out++ = 'Z';
    return out;
}
