/* Writes a scalar value in each style of JSON. */

#pragma once

#include "dates.h"
#include "numbers.h"

/* Writes the data of a BINARY value in base64, between two texts, followed by its subtype. */
static char *put_binary(char *out, const char *before, Span value, const char *between)
{
    Span data;
    if (!read_binary(value, &data))
        return NULL;
    out = put(put_base64(put(out, before), data), between);
    return put_hexadecimal(out, (Span){value.at, value.at + 1});
}

/* Writes the pattern and the options of a REGEX value, between two texts. Like Python, it sorts the
   options and drops unknown ones. */
static char *put_regex(char *out, const char *before, Span value, const char *between)
{
    if (!(out = put_characters(put(out, before), &value.at)))
        return NULL;
    out = put(out, between);
    Span options = {value.at + 1, value.end};
    for (const char *option = "ilmsux"; *option; option++)
        if (memchr(options.at, *option, size_of(options)))
            *out++ = *option;
    return is_utf8(options) ? out : NULL;
}

/* Writes a value in relaxed Extended JSON, like `to_extended_json`. */
INLINE char *put_scalar(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    switch (element.type) {
    case STRING:
    case SYMBOL: return put_text(out, element.value);
    case INT32: return put_integer(out, (int32_t)uint32_at(value));
    case INT64: return put_integer(out, (int64_t)uint64_at(value));
    case DOUBLE:
        if (!name_of_double(uint64_at(value)))
            return put_double(out, uint64_at(value), LIKE_MSGSPEC);
        return put(put(put(out, "{\"$numberDouble\":\""), name_of_double(uint64_at(value))), "\"}");
    case BOOLEAN: return *value > 1 ? NULL : put(out, *value ? "true" : "false");
    case NULL_VALUE:
    case UNDEFINED: return put(out, "null");
    case OBJECT_ID: return put(put_hexadecimal(put(out, "{\"$oid\":\""), element.value), "\"}");
    case DATE:
        if (is_iso_date((int64_t)uint64_at(value)))
            return put(put_date(put(out, "{\"$date\":\""), (int64_t)uint64_at(value), false), "\"}");
        out = put(out, "{\"$date\":{\"$numberLong\":\"");
        return put(put_integer(out, (int64_t)uint64_at(value)), "\"}}");
    case DECIMAL: return put_suffix(put_decimal128(put(out, "{\"$numberDecimal\":\""), value), "\"}");
    case TIMESTAMP:
        out = put_digits(put(out, "{\"$timestamp\":{\"t\":"), uint32_at(value + 4), 1);
        out = put_digits(put(out, ",\"i\":"), uint32_at(value), 1);
        return put(out, "}}");
    case BINARY:
        out = put_binary(out, "{\"$binary\":{\"base64\":\"", element.value, "\",\"subType\":\"");
        return put_suffix(out, "\"}}");
    case REGEX:
        out = put(out, "{\"$regularExpression\":");
        out = put_regex(out, "{\"pattern\":\"", element.value, "\",\"options\":\"");
        return put_suffix(out, "\"}}");
    case CODE: return put_suffix(put_text(put(out, "{\"$code\":"), element.value), "}");
    case MIN_KEY: return put(out, "{\"$minKey\":1}");
    case MAX_KEY: return put(out, "{\"$maxKey\":1}");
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

/* Writes a value in plain JSON, like `to_plain_json`. Most BSON types become strings. */
static char *put_plain_scalar(char *out, Element element)
{
    static const int64_t exact = 1ll << 53; /* up to this number, a double holds every integer */
    const uint8_t *value = element.value.at;
    int64_t integer;
    Span data;
    switch (element.type) {
    case INT64:
        integer = (int64_t)uint64_at(value);
        if (integer >= -exact && integer <= exact)
            return put_integer(out, integer);
        out = put_integer(put(out, "\""), integer);
        break;
    case DOUBLE:
        if (!name_of_double(uint64_at(value)))
            return put_double(out, uint64_at(value), LIKE_MSGSPEC);
        out = put(put(out, "\""), name_of_double(uint64_at(value)));
        break;
    case OBJECT_ID: out = put_hexadecimal(put(out, "\""), element.value); break;
    case DATE: out = put_date(put(out, "\""), (int64_t)uint64_at(value), true); break;
    case DECIMAL: out = put_decimal128(put(out, "\""), value); break;
    case TIMESTAMP:
        out = put_digits(put(out, "{\"t\":"), uint32_at(value + 4), 1);
        return put(put_digits(put(out, ",\"i\":"), uint32_at(value), 1), "}");
    case BINARY:
        if (!read_binary(element.value, &data))
            return NULL;
        out = put(out, "\"");
        out = is_uuid(element.value) ? put_uuid(out, data.at) : put_base64(out, data);
        break;
    case REGEX: out = put_regex(out, "\"/", element.value, "/"); break;
    case CODE: return put_text(out, element.value);
    case MIN_KEY: return put(out, "\"MinKey\"");
    case MAX_KEY: return put(out, "\"MaxKey\"");
    default: return put_scalar(out, element);
    }
    return put_suffix(out, "\"");
}

/* Writes a value in the older "strict" Extended JSON, which Debezium uses. */
static char *put_strict_scalar(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    switch (element.type) {
    case INT64:
        return put(put_integer(put(out, "{\"$numberLong\":\""), (int64_t)uint64_at(value)), "\"}");
    case DATE: return put(put_integer(put(out, "{\"$date\":"), (int64_t)uint64_at(value)), "}");
    case BINARY:
        out = put_binary(out, "{\"$binary\":\"", element.value, "\",\"$type\":\"");
        return put_suffix(out, "\"}");
    case REGEX:
        out = put_regex(out, "{\"$regex\":\"", element.value, "\",\"$options\":\"");
        return put_suffix(out, "\"}");
    default: return put_scalar(out, element);
    }
}

/* Writes a value in canonical Extended JSON, like `to_canonical_json`. */
static char *put_canonical_scalar(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    switch (element.type) {
    case INT32:
        return put(put_integer(put(out, "{\"$numberInt\":\""), (int32_t)uint32_at(value)), "\"}");
    case DOUBLE:
        return put(put_double(put(out, "{\"$numberDouble\":\""), uint64_at(value), LIKE_REPR), "\"}");
    case DATE:
        out = put(out, "{\"$date\":{\"$numberLong\":\"");
        return put(put_integer(out, (int64_t)uint64_at(value)), "\"}}");
    case INT64: return put_strict_scalar(out, element);
    default: return put_scalar(out, element);
    }
}

/* Writes a date or a timestamp as milliseconds since 1970. */
static char *put_time(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    switch (element.type) {
    case DATE: return put_integer(out, (int64_t)uint64_at(value));
    case TIMESTAMP: return put_integer(out, 1000 * (int64_t)uint32_at(value + 4));
    default: return NULL;
    }
}

/* Writes the increment of a timestamp. */
static char *put_increment(char *out, Element element)
{
    return element.type == TIMESTAMP ? put_digits(out, uint32_at(element.value.at), 1) : NULL;
}

static char *decline(char *out, Element element)
{
    (void)out, (void)element;
    return NULL;
}
