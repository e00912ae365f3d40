/* Writes the strings, integers and binary data of JSON. */

#pragma once

#include "bson.h"

static char *put(char *out, const char *text)
{
    size_t size = strlen(text);
    memcpy(out, text, size);
    return out + size;
}

#define WITH_EACH_DIGIT(a) a "0" a "1" a "2" a "3" a "4" a "5" a "6" a "7" a "8" a "9"

/* Writes a number below 100 with two digits. */
INLINE char *put_pair(char *out, uint64_t number)
{
    static const char pairs[] = WITH_EACH_DIGIT("0") WITH_EACH_DIGIT("1") WITH_EACH_DIGIT("2")
        WITH_EACH_DIGIT("3") WITH_EACH_DIGIT("4") WITH_EACH_DIGIT("5") WITH_EACH_DIGIT("6")
        WITH_EACH_DIGIT("7") WITH_EACH_DIGIT("8") WITH_EACH_DIGIT("9");
    memcpy(out, pairs + 2 * number, 2);
    return out + 2;
}

/* Writes at least `width` digits. */
INLINE char *put_digits(char *out, uint64_t number, int width)
{
    int size = 1;
    for (uint64_t power = 10; number >= power && size < 20; power *= 10)
        size++;
    char *end = out + (size > width ? size : width), *digit = end;
    for (; digit - out >= 2; number /= 100)
        put_pair(digit -= 2, number % 100);
    if (digit > out)
        *out = (char)('0' + number);
    return end;
}

static char *put_integer(char *out, int64_t number)
{
    if (number >= 0)
        return put_digits(out, (uint64_t)number, 1);
    *out++ = '-';
    return put_digits(out, -(uint64_t)number, 1);
}

/* Writes `digits` with a decimal point before the last `places` digits: 5 and 2 give 0.05. */
static char *put_decimal(char *out, uint64_t digits, int places)
{
    if (places == 0)
        return put_digits(out, digits, 1);
    char *end = put_digits(out, digits, places + 1);
    memmove(end - places + 1, end - places, (size_t)places);
    end[-places] = '.';
    return end + 1;
}

static char *put_hexadecimal(char *out, Span bytes)
{
    static const char digits[] = "0123456789abcdef";
    for (const uint8_t *at = bytes.at; at < bytes.end; at++) {
        *out++ = digits[*at >> 4];
        *out++ = digits[*at & 15];
    }
    return out;
}

static char *put_base64(char *out, Span bytes)
{
    static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    for (const uint8_t *at = bytes.at; at < bytes.end; at += 3) {
        size_t left = (size_t)(bytes.end - at);
        uint32_t three = (uint32_t)at[0] << 16;
        three |= left > 1 ? (uint32_t)at[1] << 8 : 0;
        three |= left > 2 ? at[2] : 0;
        *out++ = digits[three >> 18];
        *out++ = digits[three >> 12 & 63];
        *out++ = left > 1 ? digits[three >> 6 & 63] : '=';
        *out++ = left > 2 ? digits[three & 63] : '=';
    }
    return out;
}

typedef int8_t Bytes __attribute__((vector_size(VECTOR)));
typedef uint64_t Words __attribute__((vector_size(VECTOR)));

/* Copies VECTOR bytes. Returns how many of the leading ones are ASCII that needs no escaping. */
INLINE size_t copy_plain(char *out, const uint8_t *at)
{
    Bytes bytes; /* signed, so non-ASCII bytes are less than a space */
    memcpy(&bytes, at, sizeof bytes);
    memcpy(out, &bytes, sizeof bytes);
    Words special = (Words)((bytes < ' ') | (bytes == '"') | (bytes == '\\'));
    if (special[0])
        return (size_t)__builtin_ctzll(special[0]) / 8;
    return special[1] ? 8 + (size_t)__builtin_ctzll(special[1]) / 8 : VECTOR;
}

/* Returns the size of a non-ASCII character, or 0 if it isn't valid UTF-8 (table 3-7 of Unicode).
   The string's terminating zero keeps this function from reading past the end. */
static size_t character_size(const uint8_t *at)
{
    size_t size = at[0] < 0xE0 ? 2 : at[0] < 0xF0 ? 3 : 4;
    if (at[0] < 0xC2 || at[0] > 0xF4)
        return 0;
    for (size_t i = 1; i < size; i++)
        if (at[i] >> 6 != 2)
            return 0;
    bool is_wrong = (at[0] == 0xE0 && at[1] < 0xA0) || (at[0] == 0xED && at[1] > 0x9F) ||
                    (at[0] == 0xF0 && at[1] < 0x90) || (at[0] == 0xF4 && at[1] > 0x8F);
    return is_wrong ? 0 : size;
}

/* Returns a mask with one bit for each of eight bytes, set for quotation marks and backslashes. */
static uint64_t find_quotes(uint64_t word)
{
    uint64_t low = IN_EACH_BYTE(0x7F);
    uint64_t quotes = word ^ IN_EACH_BYTE('"'), backslashes = word ^ IN_EACH_BYTE('\\');
    uint64_t others = (((quotes & low) + low) | quotes) & (((backslashes & low) + low) | backslashes);
    return ((~others >> 7 & IN_EACH_BYTE(1)) * 0x0102040810204080u) >> 56;
}

/* Copies `run` in whole vectors, so it reads and writes up to 15 bytes past the end. */
static char *put_run(char *out, Span run)
{
    for (size_t i = 0; i < size_of(run); i += 16)
        memmove(out + i, run.at + i, 16);
    return out + size_of(run);
}

/* Writes JSON as a JSON string. The input has no control characters, but a quotation mark every few
   bytes, for which put_text would take twice as long. Reads and writes up to 64 bytes past the end. */
static char *put_quoted(char *out, Span json)
{
    *out++ = '"';
    for (const uint8_t *block = json.at; block < json.end; block += 64) {
        uint64_t quotes = 0;
        for (size_t i = 0; i < 64; i += 8)
            quotes |= find_quotes(uint64_at(block + i)) << i;
        for (; quotes; quotes &= quotes - 1) {
            const uint8_t *quote = block + __builtin_ctzll(quotes);
            if (quote >= json.end)
                break;
            out = put_run(out, (Span){json.at, quote});
            *out++ = '\\';
            json.at = quote; /* the character itself is copied with the next run */
        }
    }
    return put(put_run(out, json), "\"");
}

static bool is_utf8(Span text)
{
    while (text.at < text.end) {
        size_t size = *text.at < 0x80 ? 1 : character_size(text.at);
        if (size == 0)
            return false;
        text.at += size;
    }
    return true;
}

static char *put_escaped(char *out, const uint8_t *character)
{
    static const char escapes[] = "btn\0fr"; /* for the codes 8 to 13 */
    uint8_t code = *character;
    *out++ = '\\';
    if (code == '"' || code == '\\')
        *out++ = (char)code;
    else if (code >= 8 && code <= 13 && escapes[code - 8])
        *out++ = escapes[code - 8];
    else
        out = put_hexadecimal(put(out, "u00"), (Span){character, character + 1});
    return out;
}

/* Writes the characters up to the next zero, escaped for JSON, and advances `text` to that zero.
   Reads and writes up to VECTOR bytes past the end. */
INLINE char *put_characters(char *out, const uint8_t **text)
{
    for (const uint8_t *at = *text;;) {
        size_t size;
        while ((size = copy_plain(out, at)) == VECTOR)
            out += VECTOR, at += VECTOR;
        out += size, at += size;
        if (*at == 0)
            return *text = at, out;
        if (*at < 0x80)
            out = put_escaped(out, at++);
        for (; *at >= 0x80; out += size, at += size) {
            if ((size = character_size(at)) == 0)
                return NULL;
            memcpy(out, at, 4);
        }
    }
}

INLINE char *put_text(char *out, Span text)
{
    *out++ = '"';
    while ((out = put_characters(out, &text.at)) && text.at < text.end)
        out = put_escaped(out, text.at++); /* a zero within the string */
    return out ? put(out, "\"") : NULL;
}

/* Writes the name of a field and a colon, and advances `name` to its terminating zero. */
INLINE char *put_name(char *out, const uint8_t **name)
{
    out = put_characters(put(out, "\""), name);
    return out ? put(out, "\":") : NULL;
}

/* Writes `suffix` unless the call that produced `out` has declined. */
static char *put_suffix(char *out, const char *suffix) { return out ? put(out, suffix) : NULL; }
