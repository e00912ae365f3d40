/* Reads the elements of BSON, and checks their bounds. */

#pragma once

#include "base.h"

enum {
    DOUBLE = 0x01,
    STRING = 0x02,
    DOCUMENT = 0x03,
    ARRAY = 0x04,
    BINARY = 0x05,
    UNDEFINED = 0x06,
    OBJECT_ID = 0x07,
    BOOLEAN = 0x08,
    DATE = 0x09,
    NULL_VALUE = 0x0A,
    REGEX = 0x0B,
    DB_POINTER = 0x0C,
    CODE = 0x0D,
    SYMBOL = 0x0E,
    SCOPED_CODE = 0x0F,
    INT32 = 0x10,
    TIMESTAMP = 0x11,
    INT64 = 0x12,
    DECIMAL = 0x13,
    MAX_KEY = 0x7F,
    MIN_KEY = 0xFF,
};

enum { OLD_BINARY_SUBTYPE = 2, UUID_SUBTYPE = 4, UUID_SIZE = 16, OBJECT_ID_SIZE = 12 };

typedef struct {
    const uint8_t *at, *end;
} Span;

typedef struct {
    uint8_t type; /* 0 for an element that wasn't found */
    Span name;
    Span value; /* without its length prefix and its terminating zero */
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

/* Returns the first zero, or `end`. For strings as short as names, a loop is faster than memchr. */
INLINE const uint8_t *find_zero(const uint8_t *at, const uint8_t *end)
{
    while (at < end && *at)
        at++;
    return at;
}

/* Reads a value of `type` from the beginning of `bytes`, and advances `bytes` past it. Every length
   in BSON is checked against its container here. */
INLINE bool take_value(Span *bytes, Element *element, uint8_t type)
{
    const uint8_t *value = bytes->at;
    size_t left = size_of(*bytes);
    size_t length = left < 4 ? 0 : uint32_at(value);
    size_t head = 0, size = 0, tail = 0;
    element->type = type;
    switch (type) {
    case NULL_VALUE:
    case UNDEFINED:
    case MIN_KEY:
    case MAX_KEY: break;
    case BOOLEAN: size = 1; break;
    case INT32: size = 4; break;
    case DOUBLE:
    case DATE:
    case TIMESTAMP:
    case INT64: size = 8; break;
    case OBJECT_ID: size = OBJECT_ID_SIZE; break;
    case DECIMAL: size = 16; break;
    case STRING: /* the length includes the terminating zero */
    case CODE:
    case SYMBOL:
        if (length < 1)
            return false;
        head = 4, size = length - 1, tail = 1;
        break;
    case DOCUMENT: /* the length includes itself and the terminating zero */
    case ARRAY:
        if (length < 5)
            return false;
        head = 4, size = length - 5, tail = 1;
        break;
    case BINARY: /* the length excludes the subtype, with which `value` begins */
        head = 4, size = 1 + length;
        break;
    case REGEX: /* the pattern and the options, each terminated by a zero */
        size = (size_t)(find_zero(value, bytes->end) - value);
        if (size == left)
            return false;
        size = (size_t)(find_zero(value + size + 1, bytes->end) - value), tail = 1;
        break;
    case DB_POINTER: /* a whole string, with its length, and an ObjectId */
        size = 4 + length + OBJECT_ID_SIZE;
        break;
    case SCOPED_CODE: /* a string and a document; the length includes itself */
        if (length < 4)
            return false;
        head = 4, size = length - 4;
        break;
    default: return false;
    }
    if (left < head + size + tail)
        return false;
    element->value = (Span){value + head, value + head + size};
    bytes->at = element->value.end + tail;
    return tail == 0 || *element->value.end == 0;
}

/* Like `take`, for a caller that has already read the element's type and found its name's end. */
INLINE bool take_rest(Span *elements, Element *element, uint8_t type, const uint8_t *name_end)
{
    if (name_end >= elements->end)
        return false;
    Span rest = {name_end + 1, elements->end};
    if (!take_value(&rest, element, type))
        return false;
    element->name = (Span){elements->at + 1, name_end};
    elements->at = rest.at;
    return true;
}

/* Reads the first of `elements`, and advances past it. Returns false at the end, and for invalid
   BSON; only in the latter case are any bytes left. */
INLINE bool take(Span *elements, Element *element)
{
    return elements->at < elements->end &&
           take_rest(elements, element, *elements->at, find_zero(elements->at + 1, elements->end));
}

static bool take_named(Span *elements, Element *element, const char *name, uint8_t type)
{
    return take(elements, element) && element->type == type && equals(element->name, name);
}

static Element find(Span fields, Span name)
{
    Element found;
    while (take(&fields, &found))
        if (is_same(found.name, name))
            return found;
    return (Element){0};
}

/* Whether Python decodes a value of this type to a `str`, and nothing but its text matters. */
static bool is_text(uint8_t type) { return type == STRING || type == SYMBOL || type == CODE; }

/* Finds the data of a BINARY value. The obsolete subtype 2 repeats the length before the data. */
static bool read_binary(Span value, Span *data)
{
    *data = (Span){value.at + 1, value.end};
    if (*value.at != OLD_BINARY_SUBTYPE)
        return true;
    if (size_of(*data) < 4 || uint32_at(data->at) != size_of(*data) - 4)
        return false;
    data->at += 4;
    return true;
}

static bool is_uuid(Span binary)
{
    return *binary.at == UUID_SUBTYPE && size_of(binary) == 1 + UUID_SIZE;
}

/* Whether Python may decode this document to a DBRef instead of a dict. */
static bool may_be_reference(Span fields)
{
    uint8_t type = find(fields, text_of("$ref")).type;
    return (is_text(type) || type == SCOPED_CODE) && find(fields, text_of("$id")).type;
}

/* Whether a DBRef begins with `$ref`, `$id` and an optional `$db`, as all drivers write it. Python
   rearranges any other DBRef into this order. */
static bool is_standard_reference(Span fields)
{
    Element field;
    if (!take_named(&fields, &field, "$ref", STRING) || !take(&fields, &field) ||
        !equals(field.name, "$id"))
        return false;
    return !find(fields, text_of("$db")).type || take_named(&fields, &field, "$db", STRING);
}
