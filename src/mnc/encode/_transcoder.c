/* Writes change events as relaxed Extended JSON, and their documents as plain JSON, straight from
   their BSON; see _transcoder.pyi.

   The result is what mnc.encode.bson_json writes, byte for byte. What is unusual is left to
   it: then the functions here return false or NULL. */

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030B0000 /* so that one wheel serves Python 3.11 and all later ones */
#include <Python.h>

#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#if !defined(__SIZEOF_INT128__) || __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "This module needs 128-bit integers and a little-endian machine; mnc runs without it, too."
#endif

__extension__ typedef unsigned __int128 uint128;

/* For what each element needs: calls would take a third of the time. */
#define INLINE static inline __attribute__((always_inline))

#define IN_EACH_BYTE(value) (0x0101010101010101u * (value))

enum { MAX_DEPTH = 32, MAX_FIELDS = 256, MAX_TOKEN = 512 };

enum { VECTOR = 16 }; /* how many bytes of a text are examined at once */

enum { SHORTENED_FROM = 4096, SHORT_FIELD_LIMIT = 1024 }; /* as in mnc.encode.payloads */

/* From this size in bytes on, other threads run meanwhile. Less is done sooner than the
   interpreter's lock would come back. */
enum { UNLOCK_FROM = 32 * 1024 };

/* --- BSON ------------------------------------------------------------------------------------ */

enum {
    DOUBLE = 0x01,
    STRING = 0x02,
    DOCUMENT = 0x03,
    ARRAY = 0x04,
    BINARY = 0x05,
    OBJECT_ID = 0x07,
    BOOLEAN = 0x08,
    DATE = 0x09,
    NOTHING = 0x0A,
    INT32 = 0x10,
    TIMESTAMP = 0x11,
    INT64 = 0x12,
    DECIMAL = 0x13,
};

typedef struct {
    const uint8_t *at, *end;
} Span;

typedef struct {
    uint8_t type; /* 0 for an element that wasn't found */
    Span name;
    Span value; /* without its length and the zero at its end */
} Element;

static size_t size_of(Span span) { return (size_t)(span.end - span.at); }

static Span text_of(const char *text)
{
    return (Span){(const uint8_t *)text, (const uint8_t *)text + strlen(text)};
}

static bool is_same(Span one, Span other)
{
    return size_of(one) == size_of(other) && memcmp(one.at, other.at, size_of(one)) == 0;
}

static bool equals(Span span, const char *text) { return is_same(span, text_of(text)); }

static uint32_t uint32_at(const uint8_t *at)
{
    uint32_t value;
    memcpy(&value, at, sizeof value);
    return value;
}

static uint64_t uint64_at(const uint8_t *at)
{
    uint64_t value;
    memcpy(&value, at, sizeof value);
    return value;
}

/* Returns the first zero, or the end. Names are too short for memchr to pay. */
INLINE const uint8_t *find_zero(const uint8_t *at, const uint8_t *end)
{
    while (at < end && *at)
        at++;
    return at;
}

/* Takes the first element from `elements`, which has this type, and whose name ends at `name_end`.
   All lengths in BSON are checked here and only here. */
INLINE bool take_rest(Span *elements, Element *element, uint8_t type, const uint8_t *name_end)
{
    if (name_end >= elements->end)
        return false;
    const uint8_t *value = name_end + 1;
    size_t left = (size_t)(elements->end - value);
    size_t counted = left < 4 ? 0 : uint32_at(value);
    size_t head = 0, size = 0, tail = 0;
    element->type = type;
    switch (type) {
    case NOTHING: break;
    case BOOLEAN: size = 1; break;
    case INT32: size = 4; break;
    case DOUBLE:
    case DATE:
    case TIMESTAMP:
    case INT64: size = 8; break;
    case OBJECT_ID: size = 12; break;
    case DECIMAL: size = 16; break;
    case STRING: /* counts its last zero */
        if (counted < 1)
            return false;
        head = 4, size = counted - 1, tail = 1;
        break;
    case DOCUMENT: /* counts itself */
    case ARRAY:
        if (counted < 5)
            return false;
        head = 4, size = counted - 5, tail = 1;
        break;
    case BINARY: /* doesn't count its subtype */
        head = 4, size = 1 + counted;
        break;
    default: return false;
    }
    if (left < head + size + tail)
        return false;
    element->name = (Span){elements->at + 1, name_end};
    element->value = (Span){value + head, value + head + size};
    elements->at = element->value.end + tail;
    return tail == 0 || *element->value.end == 0;
}

static bool take(Span *elements, Element *element)
{
    return elements->at < elements->end &&
           take_rest(elements, element, *elements->at, find_zero(elements->at + 1, elements->end));
}

/* --- JSON ------------------------------------------------------------------------------------ */

/* These functions write to a place that has room, and return the end of what they wrote. */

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

/* Writes a number whose last `places` digits are behind the point. */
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

/* Copies a vector. Returns how many bytes JSON has as they are, before the first that it hasn't. */
INLINE size_t copy_plain(char *out, const uint8_t *at)
{
    Bytes bytes; /* negative beyond ASCII */
    memcpy(&bytes, at, sizeof bytes);
    memcpy(out, &bytes, sizeof bytes);
    Words unusual = (Words)((bytes < ' ') | (bytes == '"') | (bytes == '\\'));
    if (unusual[0])
        return (size_t)__builtin_ctzll(unusual[0]) / 8;
    return unusual[1] ? 8 + (size_t)__builtin_ctzll(unusual[1]) / 8 : VECTOR;
}

/* The size of a character beyond ASCII, or 0 if it isn't UTF-8 (table 3-7 of Unicode). Like all
   texts in BSON, its text ends with a zero. */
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

/* Which of these eight bytes are quotation marks or backslashes: a bit for each. */
static uint64_t find_quotes(uint64_t word)
{
    uint64_t low = IN_EACH_BYTE(0x7F);
    uint64_t quotes = word ^ IN_EACH_BYTE('"'), backslashes = word ^ IN_EACH_BYTE('\\');
    uint64_t others = (((quotes & low) + low) | quotes) & (((backslashes & low) + low) | backslashes);
    return ((~others >> 7 & IN_EACH_BYTE(1)) * 0x0102040810204080u) >> 56;
}

/* Copies bytes, and up to 15 more. */
static char *put_run(char *out, Span run)
{
    for (size_t i = 0; i < size_of(run); i += 16)
        memmove(out + i, run.at + i, 16);
    return out + size_of(run);
}

/* Puts JSON, which has no control characters, into a string. It has a quotation mark every few
   bytes, for which put_text takes twice as long. Reads and writes up to 64 bytes too many. */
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
            json.at = quote; /* the next run begins with it */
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
    static const char escapes[] = "btn\0fr"; /* from 8 on */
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

/* Writes the characters before the next zero, and moves `text` there. Reads and writes up to a
   vector too much. */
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
        out = put_escaped(out, text.at++); /* a zero */
    return out ? put(out, "\"") : NULL;
}

/* Writes the name of a field, and moves `name` to its end. */
INLINE char *put_name(char *out, const uint8_t **name)
{
    /* `$` begins the names of types in Extended JSON, and those of a DBRef. */
    out = **name == '$' ? NULL : put_characters(put(out, "\""), name);
    return out ? put(out, "\":") : NULL;
}

static const int64_t LAST_DATE_MS = 253402300799999; /* 9999-12-31T23:59:59.999Z */

/* Extended JSON leaves out zeros at the end. */
static char *put_date(char *out, int64_t since_1970_ms, bool has_zeros)
{
    if (since_1970_ms < 0 || since_1970_ms > LAST_DATE_MS)
        return NULL;
    uint32_t day = (uint32_t)(since_1970_ms / 86400000);
    uint32_t ms = (uint32_t)(since_1970_ms % 86400000);
    /* Years that begin in March have their leap day at the end; 400 of them have 146,097 days. */
    day += 719468; /* from 1 March 0000 to 1970 */
    uint32_t cycle = day / 146097;
    day %= 146097;
    uint32_t year = (day - day / 1460 + day / 36524 - day / 146096) / 365;
    day -= 365 * year + year / 4 - year / 100;
    uint32_t month = (5 * day + 2) / 153;
    day -= (153 * month + 2) / 5;
    year += 400 * cycle + (month > 9);
    month = month > 9 ? month - 9 : month + 3;
    const uint32_t parts[] = {month, day + 1, ms / 3600000, ms / 60000 % 60, ms / 1000 % 60};
    out = put_pair(put_pair(out, year / 100), year % 100);
    for (size_t i = 0; i < 5; i++) {
        *out++ = "--T::"[i];
        out = put_pair(out, parts[i]);
    }
    if (ms % 1000 || has_zeros) {
        *out++ = '.';
        *out++ = (char)('0' + ms % 1000 / 100);
        out = put_pair(out, ms % 100);
        while (out[-1] == '0' && !has_zeros)
            out--;
    }
    *out++ = 'Z';
    return out;
}

/* Writes the shortest number that reads as this double, if it has no exponent. */
static char *put_double(char *out, uint64_t bits)
{
    double value;
    memcpy(&value, &bits, sizeof value);
    if (bits >> 63) {
        *out++ = '-';
        value = -value;
    }
    if (value == 0)
        return put(out, "0.0");
    if (!(value >= 1e-5 && value < 9007199254740992)) /* from there on, not all integers exist */
        return NULL;
    /* Most have few decimals. Up to 15 digits, no other number that short reads as this double. */
    double power = 1;
    for (int places = 0; places < 7; places++, power *= 10) {
        double scaled = value * power;
        if (scaled >= 1e15)
            break;
        uint64_t digits = (uint64_t)(scaled + 0.5);
        if ((double)digits / power == value)
            return places ? put_decimal(out, digits, places) : put_decimal(out, 10 * digits, 1);
    }
    /* The others are computed exactly, in units of a quarter of the distance between doubles.
       With 17 digits, at least one number is nearer to this double than to its neighbours. */
    uint64_t fraction = bits & 0xFFFFFFFFFFFFF;
    uint128 exact = (uint128)(fraction | 1ull << 52) << 2;
    int shift = 1077 - (int)(bits >> 52 & 0x7FF);
    int places = 0;
    uint128 scale = 1;
    for (; value < 1e16 && places < 21; places++, value *= 10)
        scale *= 10;
    exact *= scale;
    /* Numbers in the middle between two doubles read as the even one. */
    bool is_odd = fraction & 1;
    uint128 mask = ((uint128)1 << shift) - 1;
    uint128 low = exact - scale * (fraction ? 2 : 1) + is_odd;
    uint128 high = exact + scale * 2 - is_odd;
    uint64_t least = (uint64_t)((low + mask) >> shift);
    uint64_t most = (uint64_t)(high >> shift);
    uint128 unit = (uint128)1 << shift;
    while (places && (least + 9) / 10 <= most / 10) {
        least = (least + 9) / 10;
        most /= 10;
        unit *= 10;
        places--;
    }
    if (least < most) {
        uint128 rounded = exact + unit / 2;
        uint64_t nearest = (uint64_t)(rounded / unit);
        if (rounded % unit == 0)
            nearest &= ~1ull; /* in the middle between two numbers: take the even one */
        least = nearest < least ? least : nearest > most ? most : nearest;
    }
    return places ? put_decimal(out, least, places) : put_decimal(out, 10 * least, 1);
}

/* Writes a decimal128 as it is stored, if it has no exponent and at most 64 bits. */
static char *put_decimal128(char *out, const uint8_t *at)
{
    uint64_t digits = uint64_at(at), high = uint64_at(at + 8);
    int places = 6176 - (int)(high >> 49 & 0x3FFF);
    if (places < 0 || places > 20 || high & 0x1FFFFFFFFFFFF)
        return NULL;
    if (high >> 63)
        *out++ = '-';
    char *end = put_decimal(out, digits, places);
    /* Python writes an exponent instead of more than five zeros. */
    return places > 5 && memcmp(out, "0.000000", 8) == 0 ? NULL : end;
}

INLINE char *put_scalar(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    switch (element.type) {
    case STRING: return put_text(out, element.value);
    case INT32: return put_integer(out, (int32_t)uint32_at(value));
    case INT64: return put_integer(out, (int64_t)uint64_at(value));
    case DOUBLE: return put_double(out, uint64_at(value));
    case BOOLEAN: return *value > 1 ? NULL : put(out, *value ? "true" : "false");
    case NOTHING: return put(out, "null");
    case OBJECT_ID:
        out = put_hexadecimal(put(out, "{\"$oid\":\""), element.value);
        return put(out, "\"}");
    case DATE:
        out = put_date(put(out, "{\"$date\":\""), (int64_t)uint64_at(value), false);
        return out ? put(out, "\"}") : NULL;
    case DECIMAL:
        out = put_decimal128(put(out, "{\"$numberDecimal\":\""), value);
        return out ? put(out, "\"}") : NULL;
    case TIMESTAMP:
        out = put_digits(put(out, "{\"$timestamp\":{\"t\":"), uint32_at(value + 4), 1);
        out = put_digits(put(out, ",\"i\":"), uint32_at(value), 1);
        return put(out, "}}");
    case BINARY:
        if (*value == 2) /* has an inner length */
            return NULL;
        out = put(out, "{\"$binary\":{\"base64\":\"");
        out = put_base64(out, (Span){value + 1, element.value.end});
        out = put_hexadecimal(put(out, "\",\"subType\":\""), (Span){value, value + 1});
        return put(out, "\"}}");
    default: return NULL;
    }
}

static char *put_uuid(char *out, const uint8_t *at)
{
    static const uint8_t ends[] = {4, 6, 8, 10, 16};
    for (size_t i = 0, begin = 0; i < sizeof ends; begin = ends[i++])
        out = put_hexadecimal(i ? put(out, "-") : out, (Span){at + begin, at + ends[i]});
    return out;
}

/* Does the same in plain JSON, where most types of BSON are text. */
static char *put_plain_scalar(char *out, Element element)
{
    static const int64_t exact = 1ll << 53; /* up to this number, a double holds every integer */
    const uint8_t *value = element.value.at;
    int64_t integer;
    switch (element.type) {
    case INT64:
        integer = (int64_t)uint64_at(value);
        if (integer >= -exact && integer <= exact)
            return put_integer(out, integer);
        out = put_integer(put(out, "\""), integer);
        break;
    case OBJECT_ID: out = put_hexadecimal(put(out, "\""), element.value); break;
    case DATE: out = put_date(put(out, "\""), (int64_t)uint64_at(value), true); break;
    case DECIMAL: out = put_decimal128(put(out, "\""), value); break;
    case TIMESTAMP:
        out = put_digits(put(out, "{\"t\":"), uint32_at(value + 4), 1);
        return put(put_digits(put(out, ",\"i\":"), uint32_at(value), 1), "}");
    case BINARY:
        if (*value == 2) /* has an inner length */
            return NULL;
        out = *value == 4 && size_of(element.value) == 17
                  ? put_uuid(put(out, "\""), value + 1)
                  : put_base64(put(out, "\""), (Span){value + 1, element.value.end});
        break;
    default: return put_scalar(out, element);
    }
    return out ? put(out, "\"") : NULL;
}

/* Does the same in the Extended JSON of Debezium, which is older. */
static char *put_strict_scalar(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    switch (element.type) {
    case INT64:
        return put(put_integer(put(out, "{\"$numberLong\":\""), (int64_t)uint64_at(value)), "\"}");
    case DATE: return put(put_integer(put(out, "{\"$date\":"), (int64_t)uint64_at(value)), "}");
    case BINARY:
        if (*value == 2) /* has an inner length */
            return NULL;
        out = put_base64(put(out, "{\"$binary\":\""), (Span){value + 1, element.value.end});
        out = put_hexadecimal(put(out, "\",\"$type\":\""), (Span){value, value + 1});
        return put(out, "\"}");
    default: return put_scalar(out, element);
    }
}

/* Does the same in canonical Extended JSON, which keeps the types of numbers. */
static char *put_canonical_scalar(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    double number;
    switch (element.type) {
    case INT32:
        return put(put_integer(put(out, "{\"$numberInt\":\""), (int32_t)uint32_at(value)), "\"}");
    case DOUBLE:
        memcpy(&number, value, sizeof number);
        if (number != 0 && number > -1e-4 && number < 1e-4) /* bson writes an exponent */
            return NULL;
        out = put_double(put(out, "{\"$numberDouble\":\""), uint64_at(value));
        return out ? put(out, "\"}") : NULL;
    case DATE:
        out = put(out, "{\"$date\":{\"$numberLong\":\"");
        return put(put_integer(out, (int64_t)uint64_at(value)), "\"}}");
    case INT64: return put_strict_scalar(out, element);
    default: return put_scalar(out, element);
    }
}

/* Writes only the milliseconds of a time. */
static char *put_time(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    switch (element.type) {
    case DATE: return put_integer(out, (int64_t)uint64_at(value));
    case TIMESTAMP: return put_integer(out, 1000 * (int64_t)uint32_at(value + 4));
    default: return NULL;
    }
}

/* Writes only the counter of a timestamp. */
static char *put_increment(char *out, Element element)
{
    return element.type == TIMESTAMP ? put_digits(out, uint32_at(element.value.at), 1) : NULL;
}

static char *put_nothing(char *out, Element element)
{
    (void)out, (void)element;
    return NULL;
}

/* --- SHA-256 (FIPS 180-4) and HMAC (RFC 2104) ------------------------------------------------ */

/* Python's can't be called without the interpreter's lock. */

typedef struct {
    uint32_t words[8];
} Hash;

enum { BLOCK = 64, DIGEST = 32 };

static uint32_t rotated(uint32_t word, int bits) { return word >> bits | word << (32 - bits); }

static void add_block(Hash *hash, const uint8_t *block)
{
    static const uint32_t constants[] = {
        0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4,
        0xab1c5ed5, 0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe,
        0x9bdc06a7, 0xc19bf174, 0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f,
        0x4a7484aa, 0x5cb0a9dc, 0x76f988da, 0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7,
        0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967, 0x27b70a85, 0x2e1b2138, 0x4d2c6dfc,
        0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85, 0xa2bfe8a1, 0xa81a664b,
        0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070, 0x19a4c116,
        0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
        0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7,
        0xc67178f2,
    };
    uint32_t schedule[64];
    for (size_t i = 0; i < 16; i++)
        schedule[i] = __builtin_bswap32(uint32_at(block + 4 * i));
    for (size_t i = 16; i < 64; i++) {
        uint32_t early = schedule[i - 15], late = schedule[i - 2];
        schedule[i] = schedule[i - 16] + schedule[i - 7] +
                      (rotated(early, 7) ^ rotated(early, 18) ^ early >> 3) +
                      (rotated(late, 17) ^ rotated(late, 19) ^ late >> 10);
    }
    uint32_t *words = hash->words;
    uint32_t a = words[0], b = words[1], c = words[2], d = words[3];
    uint32_t e = words[4], f = words[5], g = words[6], h = words[7];
    for (size_t i = 0; i < 64; i++) {
        uint32_t one = h + (rotated(e, 6) ^ rotated(e, 11) ^ rotated(e, 25)) + ((e & f) ^ (~e & g)) +
                       constants[i] + schedule[i];
        uint32_t two = (rotated(a, 2) ^ rotated(a, 13) ^ rotated(a, 22)) +
                       ((a & b) ^ (a & c) ^ (b & c));
        h = g, g = f, f = e, e = d + one;
        d = c, c = b, b = a, a = one + two;
    }
    const uint32_t added[] = {a, b, c, d, e, f, g, h};
    for (size_t i = 0; i < 8; i++)
        words[i] += added[i];
}

/* Adds the last bytes after a first block, and writes the digest. */
static void finish_hash(Hash hash, Span rest, uint8_t *digest)
{
    uint64_t bits = 8 * (BLOCK + (uint64_t)size_of(rest));
    for (; size_of(rest) >= BLOCK; rest.at += BLOCK)
        add_block(&hash, rest.at);
    uint8_t last[2 * BLOCK] = {0};
    size_t size = size_of(rest), padded = size + 9 > BLOCK ? 2 * BLOCK : BLOCK;
    memcpy(last, rest.at, size);
    last[size] = 0x80;
    for (size_t i = 1; i <= 8; i++, bits >>= 8)
        last[padded - i] = (uint8_t)bits;
    add_block(&hash, last);
    if (padded > BLOCK)
        add_block(&hash, last + BLOCK);
    for (size_t i = 0; i < DIGEST; i++)
        digest[i] = (uint8_t)(hash.words[i / 4] >> (24 - i % 4 * 8));
}

typedef struct {
    Span key;
    Hash inner, outer; /* after their first blocks, which only depend on the key */
} Hmac;

static Hash hash_of_key(Span key, uint8_t padding)
{
    Hash hash = {{0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c,
                  0x1f83d9ab, 0x5be0cd19}};
    uint8_t block[BLOCK];
    memset(block, padding, sizeof block);
    for (size_t i = 0; i < size_of(key); i++)
        block[i] ^= key.at[i];
    add_block(&hash, block);
    return hash;
}

/* The key has at most BLOCK bytes. */
static void compute_hmac(Hmac *hmac, Span key, Span text, uint8_t *digest)
{
    if (key.at != hmac->key.at)
        *hmac = (Hmac){key, hash_of_key(key, 0x36), hash_of_key(key, 0x5C)};
    finish_hash(hmac->inner, text, digest);
    finish_hash(hmac->outer, (Span){digest, digest + DIGEST}, digest);
}

/* --- plans ----------------------------------------------------------------------------------- */

/* What to do with the fields of a document. Both parts are documents of BSON whose fields have the
   same names; see mnc.encode.raw_events. */
typedef struct {
    Element hidden; /* a document, or what applies to a value; its type is 0 for nothing */
    Span wanted;    /* the fields whose texts the payload has; empty for none */
} Plan;

/* These have the numbers of `Style` and `Form` in mnc.encode.raw_events. */
static char *(*const put_by_style[])(char *, Element) = {
    put_scalar, put_plain_scalar, put_strict_scalar, put_time, put_increment, put_nothing,
    put_canonical_scalar,
};
enum { EXTENDED = 0, STYLES = sizeof put_by_style / sizeof *put_by_style };
enum { AS_IT_IS, QUOTED, NULL_IF_EMPTY };

enum { MAX_TEXTS = 16 };

static Element find(Span fields, Span name)
{
    Element found;
    while (take(&fields, &found))
        if (is_same(found.name, name))
            return found;
    return (Element){0};
}

static bool is_index(Span name)
{
    const uint8_t *at = name.at;
    while (at < name.end && *at >= '0' && *at <= '9')
        at++;
    return at == name.end && at > name.at;
}

/* Does what mnc.encode.hidden_fields does with the path of a field. It may lead through elements of
   arrays, whose indexes the paths of hidden fields leave out. */
static Element follow(Element hidden, Span path)
{
    while (hidden.type == DOCUMENT) {
        const uint8_t *dot = memchr(path.at, '.', size_of(path));
        Span name = {path.at, dot ? dot : path.end};
        if (!is_index(name))
            hidden = find(hidden.value, name);
        if (dot == NULL)
            break;
        path.at = dot + 1;
    }
    return hidden;
}

/* Reads the path in an item of an update's `removedFields` or `truncatedArrays`. */
static bool read_path(Element item, Span *path)
{
    Span fields = item.value;
    if (item.type == DOCUMENT && !(take(&fields, &item) && equals(item.name, "field")))
        return false;
    *path = item.value;
    return item.type == STRING;
}

/* --- events ---------------------------------------------------------------------------------- */

typedef struct {
    size_t begin, end; /* in the bytes of a Writer */
} Text;

typedef struct {
    char *bytes;
    size_t size, capacity;
    uint8_t style;
    Hmac hmac;
    Text texts[MAX_TEXTS]; /* the wanted ones of the current event */
} Writer;

/* Returns the end of what was written, with room for `size` more bytes; NULL without memory. */
INLINE char *reserve(Writer *writer, size_t size)
{
    if (writer->capacity - writer->size < size) {
        size_t capacity = 2 * writer->capacity + size;
        char *bytes = realloc(writer->bytes, capacity);
        if (bytes == NULL)
            return NULL;
        writer->bytes = bytes;
        writer->capacity = capacity;
    }
    return writer->bytes + writer->size;
}

/* Does the same for BSON as JSON. A byte of text becomes six at most, and an element of 7 bytes with
   empty binary data 44. */
INLINE char *reserve_for(Writer *writer, Span bson)
{
    return reserve(writer, 7 * size_of(bson) + 64);
}

/* Notes that a text ends at `end`, followed by `after`. Returns false if `end` is NULL. */
INLINE bool note_end(Writer *writer, char *end, const char *after)
{
    if (end)
        writer->size = (size_t)(put(end, after) - writer->bytes);
    return end != NULL;
}

INLINE bool write_literal(Writer *writer, const char *text)
{
    return note_end(writer, reserve(writer, strlen(text)), text);
}

/* The names of a document's fields, to find repeated ones, of which Python keeps the last. Hashes
   are enough: if two names have the same one, the event is only left to Python. */
typedef struct {
    uint32_t hashes[MAX_FIELDS];
    size_t count;
    uint64_t seen; /* a bit for the beginning of each hash, so that few have to be compared */
} Names;

INLINE bool add_name(Names *names, Span name)
{
    const uint64_t factor = 0x9E3779B97F4A7C15u;
    uint64_t mixed = 0;
    for (; size_of(name) >= 8; name.at += 8) {
        mixed = (mixed ^ uint64_at(name.at)) * factor;
        mixed ^= mixed >> 29;
    }
    mixed ^= uint64_at(name.at) << (56 - 8 * size_of(name)); /* the rest, up to its zero */
    uint32_t hash = (uint32_t)(mixed * factor >> 32);
    uint64_t bit = 1ull << (hash >> 26);
    bool is_known = false;
    if (names->seen & bit)
        for (size_t i = 0; i < names->count; i++)
            is_known |= names->hashes[i] == hash;
    if (is_known || names->count == MAX_FIELDS)
        return false;
    names->seen |= bit;
    names->hashes[names->count++] = hash;
    return true;
}

static char *put_elements(char *out, Span elements, bool are_fields, uint8_t style, int depth);

INLINE char *put_value(char *out, Element element, uint8_t style, int depth)
{
    if (element.type == DOCUMENT || element.type == ARRAY)
        return put_elements(out, element.value, element.type == DOCUMENT, style, depth + 1);
    /* The usual style needs no call. */
    return style == EXTENDED ? put_scalar(out, element) : put_by_style[style](out, element);
}

/* Takes an element, and writes its value. With a constant type, that needs no further switch. */
INLINE char *put_next(char *out, Span *elements, uint8_t type, Span name, uint8_t style, int depth)
{
    Element element;
    bool is_taken = take_rest(elements, &element, type, name.end);
    return is_taken ? put_value(out, element, style, depth) : NULL;
}

/* Writes a document or an array for which there is no plan. Most time is spent here, so each name
   is read only once. */
static char *put_elements(char *out, Span elements, bool are_fields, uint8_t style, int depth)
{
    Names names;
    names.count = 0, names.seen = 0;
    if (depth > MAX_DEPTH)
        return NULL;
    *out++ = are_fields ? '{' : '[';
    while (elements.at < elements.end) {
        Span name = {elements.at + 1, elements.at + 1};
        if (!are_fields)
            name.end = find_zero(name.at, elements.end);
        else if (!(out = put_name(out, &name.end)) || !add_name(&names, name))
            return NULL;
        switch (*elements.at) {
#define CASE(type) case type: out = put_next(out, &elements, type, name, style, depth); break;
            CASE(DOUBLE) CASE(STRING) CASE(DOCUMENT) CASE(ARRAY) CASE(BINARY) CASE(OBJECT_ID)
            CASE(BOOLEAN) CASE(DATE) CASE(NOTHING) CASE(INT32) CASE(TIMESTAMP) CASE(INT64)
            CASE(DECIMAL)
        default: return NULL;
        }
        if (out == NULL)
            return NULL;
        *out++ = ',';
    }
    out -= out[-1] == ',';
    *out++ = are_fields ? '}' : ']';
    return out;
}

/* Replaces the comma after the last element, if there is one. */
INLINE bool close_container(Writer *writer, const char *bracket)
{
    if (writer->bytes[writer->size - 1] == ',')
        writer->size--;
    return write_literal(writer, bracket);
}

static bool write_elements(Writer *writer, Span elements, bool are_fields, const Plan *plan,
                           int depth);

static bool write_mask(Writer *writer, Element element, Element mask, int depth);

/* Writes a value and a comma. `plan` is NULL if there is nothing to do. */
INLINE bool write_value(Writer *writer, Element element, const Plan *plan, int depth)
{
    bool is_masked = plan && (plan->hidden.type == STRING || plan->hidden.type == BINARY);
    if (is_masked && element.type != ARRAY)
        return write_mask(writer, element, plan->hidden, depth) && write_literal(writer, ",");
    if (plan && (element.type == DOCUMENT || element.type == ARRAY))
        return write_elements(writer, element.value, element.type == DOCUMENT, plan, depth + 1) &&
               write_literal(writer, ",");
    char *out = reserve_for(writer, element.value);
    return out && note_end(writer, put_value(out, element, writer->style, depth), ",");
}

INLINE bool write_name(Writer *writer, Span name)
{
    char *out = reserve_for(writer, name);
    return out && note_end(writer, put_name(out, &name.at), "");
}

/* Writes what stands for a value: a text, or the HMAC of the value as Extended JSON. */
static bool write_mask(Writer *writer, Element element, Element mask, int depth)
{
    size_t begin = writer->size;
    uint8_t style = writer->style;
    writer->style = EXTENDED;
    if (!write_literal(writer, "{\"\":") || !write_value(writer, element, NULL, depth) ||
        !close_container(writer, "}"))
        return false;
    writer->style = style;
    uint8_t digest[DIGEST];
    if (mask.type == BINARY) {
        const uint8_t *bytes = (const uint8_t *)writer->bytes;
        Span key = {mask.value.at + 1, mask.value.end};
        compute_hmac(&writer->hmac, key, (Span){bytes + begin, bytes + writer->size}, digest);
    }
    writer->size = begin;
    char *out = reserve(writer, 6 * size_of(mask.value) + 2 * DIGEST + 64);
    if (out == NULL || mask.type != BINARY)
        return out && note_end(writer, put_text(out, mask.value), "");
    out = put_hexadecimal(put(out, "\"hmac-sha256:"), (Span){digest, digest + DIGEST});
    return note_end(writer, out, "\"");
}

/* Writes the value of a wanted field, and notes where it is. `wish` has the place of the text, its
   style and its form. */
static bool write_text(Writer *writer, Element element, const Plan *plan, const uint8_t *wish,
                       int depth)
{
    size_t begin = writer->size;
    if (wish[0] >= MAX_TEXTS || wish[1] >= STYLES)
        return false;
    writer->style = wish[1];
    if (!write_value(writer, element, plan, depth))
        return false;
    writer->style = EXTENDED;
    size_t end = writer->size - 1; /* without the comma */
    if (wish[2] == QUOTED) {
        char *out = reserve(writer, 2 * (end - begin) + 64);
        if (out == NULL)
            return false;
        const uint8_t *bytes = (const uint8_t *)writer->bytes;
        out = put_quoted(out, (Span){bytes + begin, bytes + end});
        begin = writer->size;
        note_end(writer, out, "");
        end = writer->size;
    }
    if (wish[2] != NULL_IF_EMPTY || end - begin > 2)
        writer->texts[wish[0]] = (Text){begin, end};
    return true;
}

/* Writes all texts of a wanted field. */
static bool write_texts(Writer *writer, Element element, const Plan *plan, Element wishes, int depth)
{
    const uint8_t *wish = wishes.value.at + 1;
    for (; wishes.type == BINARY && wish + 3 <= wishes.value.end; wish += 3)
        if (!write_text(writer, element, plan, wish, depth))
            return false;
    return wish == wishes.value.end;
}

/* Writes a value as the plan for its container says. The element begins at `begin`. */
static bool write_planned(Writer *writer, Element element, bool is_field, const Plan *plan,
                          size_t begin, int depth)
{
    Plan own = {plan->hidden, {0}};
    Element wishes = {0};
    if (plan->hidden.type == ARRAY) { /* the container has paths: leave out the excluded ones */
        Span trees = plan->hidden.value, path;
        if (is_field || !take(&trees, &own.hidden) || !read_path(element, &path))
            return false;
        own.hidden = follow(own.hidden, path);
        if (own.hidden.type != NOTHING)
            own.hidden.type = 0;
    } else if (is_field) {
        own.hidden = follow(plan->hidden, element.name);
        if (own.hidden.type != NOTHING) /* an excluded field has no text */
            wishes = find(plan->wanted, element.name);
        if (wishes.type == DOCUMENT)
            own.wanted = wishes.value;
    }
    const Plan *below = own.hidden.type || own.wanted.at ? &own : NULL;
    if (!(wishes.type && wishes.type != DOCUMENT ? write_texts(writer, element, below, wishes, depth)
                                             : write_value(writer, element, below, depth)))
        return false;
    /* Excluded values are written first, because Python looks at them, too. */
    if (own.hidden.type == NOTHING)
        writer->size = begin;
    return true;
}

static bool write_elements(Writer *writer, Span elements, bool are_fields, const Plan *plan,
                           int depth)
{
    Names names;
    names.count = 0, names.seen = 0;
    if (depth > MAX_DEPTH || !write_literal(writer, are_fields ? "{" : "["))
        return false;
    while (elements.at < elements.end) {
        Element element;
        size_t begin = writer->size;
        if (!take(&elements, &element))
            return false;
        if (are_fields && !(add_name(&names, element.name) && write_name(writer, element.name)))
            return false;
        if (!(plan ? write_planned(writer, element, are_fields, plan, begin, depth)
                   : write_value(writer, element, NULL, depth)))
            return false;
    }
    return close_container(writer, are_fields ? "}" : "]");
}

/* Writes what mnc.encode.payloads does. */
static bool write_short_payload(Writer *writer, Span fields, const Plan *plan)
{
    static const char *const names[] = {
        "operationType", "clusterTime", "wallTime", "ns", "to", "documentKey",
    };
    Element token = find(fields, text_of("_id"));
    Span inner = token.value;
    if (token.type != DOCUMENT || !take(&inner, &token) || token.type != STRING)
        return false;
    char *out = reserve_for(writer, token.value);
    if (!out || !note_end(writer, put_text(put(out, "{\"_id\":{\"_data\":"), token.value), "},"))
        return false;
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        Element field = find(fields, text_of(names[i]));
        Plan own = {follow(plan->hidden, text_of(names[i])), {0}};
        size_t begin = writer->size;
        if (field.type && !(write_name(writer, field.name) && write_value(writer, field, &own, 0)))
            return false;
        /* The limit includes an empty name and two brackets, but not the name and a comma. */
        if (writer->size - begin + 1 > SHORT_FIELD_LIMIT + strlen(names[i]))
            writer->size = begin;
    }
    return close_container(writer, "}");
}

/* Joins pieces: a string is text, null stands for `now`, and a number for the text at this place, or
   for null if the event doesn't have it. Without a text whose number is negative, the event is left
   to Python. */
static bool write_frame(Writer *writer, Span pieces, Span now)
{
    Element piece;
    while (take(&pieces, &piece)) {
        Span found = piece.type == NOTHING ? now : piece.value;
        Text text = {0, size_of(found)};
        if (piece.type == INT32) {
            int32_t place = (int32_t)uint32_at(piece.value.at);
            if (place <= -MAX_TEXTS || place >= MAX_TEXTS)
                return false;
            text = writer->texts[place < 0 ? -place : place];
            if (text.begin == text.end && place < 0)
                return false;
        }
        size_t size = text.end - text.begin;
        char *out = reserve(writer, size + 4);
        if (out == NULL)
            return false;
        if (piece.type == INT32)
            found.at = (const uint8_t *)writer->bytes + text.begin;
        if (size)
            memcpy(out, found.at, size);
        note_end(writer, out + size, size ? "" : "null");
    }
    return true;
}

typedef struct {
    bool is_written;
    Text payload, short_payload;
} Message;

/* Writes an event in the frame for its operation, or whole if there are no frames, or only a style. */
static bool write_event(Writer *writer, Span fields, Element hidden, Span frames, Span now,
                        Message *message)
{
    Plan plan = {hidden, {0}};
    Element pieces = {0}, frame = {0};
    if (size_of(frames))
        frame = find(frames, find(fields, text_of("operationType")).value);
    if (size_of(frames) && frame.type != INT32) {
        plan.wanted = find(frame.value, text_of("wanted")).value;
        pieces = find(frame.value, text_of("pieces"));
        if (pieces.type != ARRAY)
            return false;
    }
    memset(writer->texts, 0, sizeof writer->texts);
    writer->style = frame.type == INT32 ? *frame.value.at : EXTENDED;
    if (writer->style >= STYLES)
        return false;
    size_t begin = writer->size;
    bool has_plan = hidden.type || size_of(plan.wanted);
    if (!write_elements(writer, fields, true, has_plan ? &plan : NULL, 0))
        return false;
    if (pieces.type) {
        begin = writer->size;
        if (!write_frame(writer, pieces.value, now))
            return false;
    }
    size_t end = writer->size;
    plan.wanted = (Span){0};
    writer->style = EXTENDED;
    if (end - begin >= SHORTENED_FROM && !write_short_payload(writer, fields, &plan))
        return false;
    *message = (Message){true, {begin, end}, {end, writer->size}};
    return true;
}

/* --- functions for Python -------------------------------------------------------------------- */

/* What a message needs to know of an event, apart from its payload. */
typedef struct {
    Element operation, database, collection, token, type_bits, id;
    Span key; /* the BSON of `documentKey` */
    double committed_at_s;
} Event;

static bool take_named(Span *elements, Element *element, const char *name, uint8_t type)
{
    return take(elements, element) && element->type == type && equals(element->name, name);
}

/* Returns false if Python has to look at the event. */
static bool read_field(Event *event, Element field)
{
    Span fields = field.value;
    if (equals(field.name, "_id"))
        return field.type == DOCUMENT && take_named(&fields, &event->token, "_data", STRING) &&
               size_of(event->token.value) <= MAX_TOKEN &&
               (fields.at == fields.end ||
                (take_named(&fields, &event->type_bits, "_typeBits", BINARY) &&
                 *event->type_bits.value.at == 0 && fields.at == fields.end));
    if (equals(field.name, "operationType")) {
        event->operation = field;
        return field.type == STRING &&
               (equals(field.value, "insert") || equals(field.value, "update") ||
                equals(field.value, "replace") || equals(field.value, "delete") ||
                equals(field.value, "read"));
    }
    if (equals(field.name, "ns"))
        return field.type == DOCUMENT && take_named(&fields, &event->database, "db", STRING) &&
               take_named(&fields, &event->collection, "coll", STRING) && fields.at == fields.end;
    if (equals(field.name, "documentKey")) {
        event->key = (Span){field.value.at - 4, field.value.end + 1};
        while (field.type == DOCUMENT && take(&fields, &event->id))
            if (equals(event->id.name, "_id"))
                return true;
        return false;
    }
    if (equals(field.name, "wallTime")) {
        if (field.type != DATE)
            return false;
        event->committed_at_s = (double)uint64_at(field.value.at) / 1000;
        return true;
    }
    if (equals(field.name, "fullDocument") || equals(field.name, "fullDocumentBeforeChange"))
        return field.type == DOCUMENT; /* null means that it is missing */
    return !equals(field.name, "truncated");
}

static bool read_event(Event *event, Span fields)
{
    memset(event, 0, sizeof *event);
    Element field;
    while (fields.at < fields.end)
        if (!take(&fields, &field) || !read_field(event, field))
            return false;
    return event->operation.type && event->database.type && event->token.type && event->id.type &&
           event->committed_at_s != 0 && is_utf8(event->token.value) &&
           is_utf8(event->database.value) && is_utf8(event->collection.value);
}

/* Returns the subject token of an ObjectId or an integer, and the BSON of the key for others. */
static PyObject *id_of(const Event *event)
{
    char text[24], *end = text;
    const uint8_t *value = event->id.value.at;
    switch (event->id.type) {
    case OBJECT_ID: end = put_hexadecimal(text, event->id.value); break;
    case INT32: end = put_integer(text, (int32_t)uint32_at(value)); break;
    case INT64: end = put_integer(text, (int64_t)uint64_at(value)); break;
    default: return Py_BuildValue("y#", event->key.at, (Py_ssize_t)size_of(event->key));
    }
    return Py_BuildValue("s#", text, (Py_ssize_t)(end - text));
}

/* Finds the elements between two places of `raw`, which are bytes, so nobody can change them
   meanwhile. Returns their number; 0 if they aren't documents, and the caller will find out what is
   wrong; -1 with an exception. */
static Py_ssize_t find_events(PyObject *raw, Py_ssize_t begin, Py_ssize_t end, Span *events)
{
    if (begin < 0 || begin > end || end > PyBytes_Size(raw)) {
        PyErr_Format(PyExc_ValueError, "there is nothing from %zd to %zd", begin, end);
        return -1;
    }
    const uint8_t *bytes = (const uint8_t *)PyBytes_AsString(raw);
    *events = (Span){bytes + begin, bytes + end};
    Span rest = *events;
    Element element;
    Py_ssize_t count = 0;
    while (take(&rest, &element) && element.type == DOCUMENT)
        count++;
    return rest.at < rest.end ? 0 : count;
}

/* Returns what is in a document of BSON. */
static Span inside(PyObject *document)
{
    const uint8_t *bytes = (const uint8_t *)PyBytes_AsString(document);
    Py_ssize_t size = PyBytes_Size(document);
    return size < 5 ? (Span){bytes, bytes} : (Span){bytes + 4, bytes + size - 1};
}

#define TEXT(element) (element).value.at, (Py_ssize_t)size_of((element).value)

static PyObject *read_events(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *raw;
    Py_ssize_t begin, end;
    Span events;
    if (!PyArg_ParseTuple(arguments, "Snn", &raw, &begin, &end))
        return NULL;
    Py_ssize_t count = find_events(raw, begin, end, &events);
    PyObject *list = count < 0 ? NULL : PyList_New(count), *kind = NULL;
    Event event, last = {0};
    Element element;
    for (Py_ssize_t i = 0; i < count && list && take(&events, &element); i++) {
        PyObject *item = NULL;
        if (!read_event(&event, element.value)) {
            item = Py_NewRef(Py_None);
        } else {
            /* Successive events of one kind share the object, which is quick to compare. */
            if (!kind || !is_same(event.operation.value, last.operation.value) ||
                !is_same(event.database.value, last.database.value) ||
                !is_same(event.collection.value, last.collection.value)) {
                Py_XDECREF(kind);
                kind = Py_BuildValue("({s:s#,s:s#}s#)", "db", TEXT(event.database), "coll",
                                     TEXT(event.collection), TEXT(event.operation));
            }
            last = event;
            const uint8_t *type_bits = event.type_bits.type ? event.type_bits.value.at + 1 : NULL;
            if (kind)
                item = Py_BuildValue("(Os#y#Nd)", kind, TEXT(event.token), type_bits,
                                     (Py_ssize_t)size_of(event.type_bits.value) - 1, id_of(&event),
                                     event.committed_at_s);
        }
        if (item == NULL || PyList_SetItem(list, i, item) < 0)
            Py_CLEAR(list);
    }
    Py_XDECREF(kind);
    return list;
}

/* Copies the elements of a document, and its last zero. */
static Span copy_elements(uint8_t *copy, Span elements)
{
    memcpy(copy, elements.at, size_of(elements));
    copy[size_of(elements)] = 0;
    return (Span){copy, copy + size_of(elements)};
}

#define BYTES(writer, text) (writer).bytes + (text).begin, (Py_ssize_t)((text).end - (text).begin)

static PyObject *write_events(PyObject *module, PyObject *arguments)
{
    (void)module;
    PyObject *raw, *plan[2], *time;
    Py_ssize_t begin, end;
    Span events;
    if (!PyArg_ParseTuple(arguments, "SnnSSS", &raw, &begin, &end, &plan[0], &plan[1], &time))
        return NULL;
    Py_ssize_t count = find_events(raw, begin, end, &events);
    if (count < 0)
        return NULL;
    Span frames = inside(plan[1]), now = text_of(PyBytes_AsString(time));
    Element hidden = {DOCUMENT, {0}, inside(plan[0])};
    if (size_of(hidden.value) == 0)
        hidden.type = 0;
    PyThreadState *unlocked = end - begin < UNLOCK_FROM ? NULL : PyEval_SaveThread();

    /* Texts are read in whole vectors, so each event is copied to where more bytes follow. */
    size_t hidden_size = size_of(hidden.value) + 1;
    uint8_t *copies = malloc(hidden_size + size_of(events) + VECTOR);
    Message *messages = copies ? calloc((size_t)count + 1, sizeof *messages) : NULL;
    if (messages)
        hidden.value = copy_elements(copies, hidden.value);
    Writer writer = {0};
    reserve(&writer, 2 * size_of(events)); /* mostly enough, so it needn't move */
    Element element;
    for (Py_ssize_t i = 0; i < count && messages && take(&events, &element); i++) {
        size_t size = writer.size;
        Span fields = copy_elements(copies + hidden_size, element.value);
        if (!write_event(&writer, fields, hidden, frames, now, &messages[i]))
            writer.size = size;
    }
    free(copies);

    if (unlocked)
        PyEval_RestoreThread(unlocked);
    PyObject *list = messages ? PyList_New(count) : PyErr_NoMemory();
    for (Py_ssize_t i = 0; i < count && list; i++) {
        const Message *message = &messages[i];
        PyObject *item = message->is_written ? Py_BuildValue("y#y#", BYTES(writer, message->payload),
                                                             BYTES(writer, message->short_payload))
                                             : Py_NewRef(Py_None);
        if (item == NULL || PyList_SetItem(list, i, item) < 0)
            Py_CLEAR(list);
    }
    free(messages);
    free(writer.bytes);
    return list;
}

static PyMethodDef functions[] = {
    {"read_events", read_events, METH_VARARGS, NULL},
    {"write_events", write_events, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef_Slot slots[] = {{0, NULL}};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_transcoder",
    .m_methods = functions,
    .m_slots = slots,
};

PyMODINIT_FUNC PyInit__transcoder(void) { return PyModuleDef_Init(&definition); }
