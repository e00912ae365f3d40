/* Writes doubles and decimals. */

#pragma once

#include "json.h"

/* A double is written with the fewest digits that parse to the same double. These are found with
   the Schubfach algorithm (Raffaello Giulietti, "The Schubfach way to render doubles"), which needs
   the leading 128 bits of each power of ten, rounded up. The table is filled once, at import. */

enum { LEAST_POWER = -292, GREATEST_POWER = 324 };

static uint128 powers_of_ten[GREATEST_POWER - LEAST_POWER + 1];

/* 1,280 bits hold 10^324 * 2^128, and leave more than 128 bits of 2^1279 / 10^292. */
enum { LIMBS = 20 };

/* Returns the leading 128 bits of a number of more than 128 bits, whose lowest limb comes first. */
static uint128 leading_bits(const uint64_t *limbs)
{
    int top = LIMBS - 1;
    while (limbs[top] == 0)
        top--;
    int zeros = __builtin_clzll(limbs[top]);
    uint128 bits = ((uint128)limbs[top] << 64 | limbs[top - 1]) << zeros;
    return zeros ? bits | limbs[top - 2] >> (64 - zeros) : bits;
}

static void compute_powers_of_ten(void)
{
    uint64_t large[LIMBS] = {[2] = 1}, small[LIMBS] = {[LIMBS - 1] = 1ull << 63};
    for (int power = 0; power <= GREATEST_POWER; power++) {
        bool is_exact = power <= 55; /* 5^55 is the last power of five that fits into 128 bits */
        powers_of_ten[power - LEAST_POWER] = leading_bits(large) + !is_exact;
        uint128 carry = 0;
        for (int i = 0; i < LIMBS; i++, carry >>= 64)
            large[i] = (uint64_t)(carry += (uint128)large[i] * 10);
    }
    for (int power = -1; power >= LEAST_POWER; power--) {
        uint128 rest = 0;
        for (int i = LIMBS - 1; i >= 0; i--, rest %= 10)
            small[i] = (uint64_t)((rest = rest << 64 | small[i]) / 10);
        powers_of_ten[power - LEAST_POWER] = leading_bits(small) + 1;
    }
}

/* Returns power * factor / 2^128. An inexact result is made odd, so that comparing it with an even
   number gives the same answer as comparing the exact result would. */
static uint64_t multiply_rounding_to_odd(uint128 power, uint64_t factor)
{
    uint128 product = (power >> 64) * factor + ((uint128)(uint64_t)power * factor >> 64);
    return (uint64_t)(product >> 64) | ((uint64_t)product > 1);
}

typedef struct {
    uint64_t digits;
    int exponent; /* the value is digits * 10^exponent */
} Decimal;

/* Returns the shortest decimal for a positive, finite double. It may have trailing zeros. */
static Decimal shortest_decimal(uint64_t bits)
{
    uint64_t fraction = bits & 0xFFFFFFFFFFFFF;
    int biased = (int)(bits >> 52);
    uint64_t significand = biased ? fraction | 1ull << 52 : fraction;
    int binary_exponent = biased ? biased - 1075 : -1074;
    bool is_power_of_two = fraction == 0 && biased > 1; /* the next lower double is half as far */

    /* The constants approximate log10(2), log10(4/3) and log2(10) in fixed point. */
    int exponent = (binary_exponent * 1262611 - (is_power_of_two ? 524031 : 0)) >> 22;
    int shift = binary_exponent + ((-exponent * 1741647) >> 19) + 1;
    uint128 power = powers_of_ten[-exponent - LEAST_POWER];

    /* Every number from `least` to `most` parses to this double. The unit is 10^exponent / 4. A
       number halfway between two doubles parses to the even one, so an odd one excludes its bounds. */
    uint64_t is_odd = significand & 1, quarters = 4 * significand;
    uint64_t exact = multiply_rounding_to_odd(power, quarters << shift);
    uint64_t least = multiply_rounding_to_odd(power, (quarters - 2 + is_power_of_two) << shift);
    uint64_t most = multiply_rounding_to_odd(power, (quarters + 2) << shift);
    least += is_odd, most -= is_odd;

    /* The interval contains at most one multiple of ten, which is then the shortest. */
    uint64_t digits = exact / 4, tens = digits / 10;
    bool fits_below = least <= 40 * tens, fits_above = 40 * (tens + 1) <= most;
    if (tens && fits_below != fits_above)
        return (Decimal){tens + fits_above, exponent + 1};
    fits_below = least <= 4 * digits, fits_above = 4 * (digits + 1) <= most;
    if (fits_below != fits_above)
        return (Decimal){digits + fits_above, exponent};
    uint64_t middle = 4 * digits + 2;
    return (Decimal){digits + (exact > middle || (exact == middle && digits & 1)), exponent};
}

/* Returns "NaN", "Infinity" or "-Infinity", or NULL for a finite double. */
static const char *name_of_double(uint64_t bits)
{
    if ((bits >> 52 & 0x7FF) != 0x7FF)
        return NULL;
    return bits << 12 ? "NaN" : bits >> 63 ? "-Infinity" : "Infinity";
}

/* The two notations differ only for small numbers: msgspec writes 0.00001 and 1e-6, whereas
   Python's repr writes 1e-05 and 1e-06. */
typedef enum { LIKE_MSGSPEC, LIKE_REPR } Notation;

/* Writes a double without quotation marks, or the name of NaN or an infinity. */
static char *put_double(char *out, uint64_t bits, Notation notation)
{
    if (name_of_double(bits))
        return put(out, name_of_double(bits));
    if (bits >> 63)
        *out++ = '-';
    bits &= ~(1ull << 63);
    if (bits == 0)
        return put(out, "0.0");
    double value;
    memcpy(&value, &bits, sizeof value);
    Decimal number = shortest_decimal(bits);
    /* Short numbers such as prices have a dozen trailing zeros, so remove several at a time. */
    while (number.digits % 10000 == 0)
        number.digits /= 10000, number.exponent += 4;
    while (number.digits % 10 == 0)
        number.digits /= 10, number.exponent++;
    if (value >= (notation == LIKE_REPR ? 1e-4 : 1e-5) && value < 1e16)
        return number.exponent < 0 ? put_decimal(out, number.digits, -number.exponent)
                                   : put(put_digits(out, (uint64_t)value, 1), ".0");
    int places = (int)(put_digits(out, number.digits, 1) - out) - 1;
    int exponent = number.exponent + places;
    out = put(put_decimal(out, number.digits, places), exponent < 0 ? "e-" : "e+");
    return put_digits(out, (uint64_t)abs(exponent), notation == LIKE_REPR ? 2 : 1);
}

/* Writes a decimal128 as Python's `str` does. Declines a coefficient of more than 34 digits, which
   the standard calls non-canonical and no driver writes. */
static char *put_decimal128(char *out, const uint8_t *at)
{
    static const uint64_t e17 = 100000000000000000;
    uint64_t high = uint64_at(at + 8);
    if ((high >> 58 & 0x1F) == 0x1F)
        return put(out, "NaN");
    if (high >> 63)
        *out++ = '-';
    if ((high >> 58 & 0x1F) == 0x1E)
        return put(out, "Infinity");
    uint128 coefficient = (uint128)(high & 0x1FFFFFFFFFFFF) << 64 | uint64_at(at);
    if ((high >> 61 & 3) == 3 || coefficient >= (uint128)e17 * e17)
        return NULL;
    char digits[40], *end = digits;
    if (coefficient < e17)
        end = put_digits(end, (uint64_t)coefficient, 1);
    else
        end = put_digits(put_digits(end, (uint64_t)(coefficient / e17), 1),
                         (uint64_t)(coefficient % e17), 17);
    int count = (int)(end - digits), exponent = (int)(high >> 49 & 0x3FFF) - 6176;
    bool is_scientific = exponent > 0 || count + exponent < -5;
    int point = is_scientific ? 1 : count + exponent; /* how many digits precede the point */
    if (point <= 0)
        out = put_digits(put(out, "0."), 0, 5) - 5 - point; /* keep -point of the five zeros */
    for (int i = 0; i < count; i++) {
        if (i == point && i > 0)
            *out++ = '.';
        *out++ = digits[i];
    }
    if (!is_scientific)
        return out;
    exponent += count - 1;
    return put_integer(put(out, exponent < 0 ? "E" : "E+"), exponent);
}
