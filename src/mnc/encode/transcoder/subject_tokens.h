/* Writes a value as a subject token, like mnc.encode.document_id. */

#pragma once

#include "scalars.h"

/* Room for the token of a value of at most SUBJECT_TOKEN_LIMIT bytes. A MinKey in an array grows
   most, from two bytes to nine. */
enum { SUBJECT_TOKEN_ROOM = 5 * SUBJECT_TOKEN_LIMIT + 64 };

static bool is_digit(uint8_t byte) { return byte >= '0' && byte <= '9'; }

static bool is_hexadecimal(uint8_t byte)
{
    return is_digit(byte) || ((byte | 32) >= 'a' && (byte | 32) <= 'f');
}

static bool is_safe_in_subject(uint8_t byte)
{
    return is_digit(byte) || ((byte | 32) >= 'a' && (byte | 32) <= 'z') || byte == '-' ||
           byte == '_' || byte == ':' || byte == '@';
}

/* Whether CloudEvents' binding for NATS leaves this byte of a header's value unescaped. */
static bool is_safe_in_header(uint8_t byte)
{
    return byte > ' ' && byte < 0x7F && byte != '"' && byte != '%';
}

/* Whether `text` has at least one byte, and all its bytes pass `test`. */
INLINE bool consists_of(Span text, bool (*test)(uint8_t))
{
    const uint8_t *at = text.at;
    while (at < text.end && test(*at))
        at++;
    return at == text.end && at > text.at;
}

INLINE char *put_percent_encoded(char *out, Span text, bool (*is_safe)(uint8_t))
{
    static const char digits[] = "0123456789ABCDEF";
    for (const uint8_t *at = text.at; at < text.end; at++) {
        if (is_safe(*at)) {
            *out++ = (char)*at;
            continue;
        }
        *out++ = '%';
        *out++ = digits[*at >> 4];
        *out++ = digits[*at & 15];
    }
    return out;
}

static char *put_token_text(char *out, Span text)
{
    return put_percent_encoded(out, text, is_safe_in_subject);
}

/* Whether a string needs the tag `s:`, because it has escapes or looks like another type. */
static bool needs_tag(Span text)
{
    if (!consists_of(text, is_safe_in_subject))
        return true;
    Span after_sign = {text.at + (*text.at == '-'), text.end};
    return consists_of(after_sign, is_digit) ||
           (size_of(text) == 2 * OBJECT_ID_SIZE && consists_of(text, is_hexadecimal)) ||
           (text.at[0] >= 'a' && text.at[0] <= 'z' && text.at[1] == ':');
}

/* Writes the token of any value, however long it gets. Declines decimals and a few rare types. */
static char *put_unbounded_token(char *out, Element element)
{
    const uint8_t *value = element.value.at;
    char text[48];
    double number;
    switch (element.type) {
    case OBJECT_ID: return put_hexadecimal(out, element.value);
    case INT32: return put_integer(out, (int32_t)uint32_at(value));
    case INT64: return put_integer(out, (int64_t)uint64_at(value));
    case STRING: return put_token_text(needs_tag(element.value) ? put(out, "s:") : out, element.value);
    case BOOLEAN: return put(out, *value ? "k:true" : "k:false");
    case NULL_VALUE: return put(out, "k:null");
    case MIN_KEY: return put(out, "k:minKey");
    case MAX_KEY: return put(out, "k:maxKey");
    case DOUBLE:
        memcpy(&number, value, sizeof number);
        if (number >= -0x1p63 && number < 0x1p63 && (double)(int64_t)number == number)
            return put_integer(out, (int64_t)number);
        *put_double(text, uint64_at(value), LIKE_REPR) = 0;
        return put_token_text(put(out, "f:"), text_of(text));
    case DATE:
        if (!is_iso_date((int64_t)uint64_at(value)))
            return put_integer(put(out, "t:"), (int64_t)uint64_at(value));
        *put_date(text, (int64_t)uint64_at(value), false) = 0;
        return put_token_text(put(out, "t:"), text_of(text));
    case TIMESTAMP:
        out = put_digits(put(out, "c:"), uint32_at(value + 4), 1);
        return put_digits(put(out, ":"), uint32_at(value), 1);
    case BINARY:
        if (is_uuid(element.value))
            return put_uuid(put(out, "u:"), value + 1);
        if (*value == OLD_BINARY_SUBTYPE)
            return NULL;
        out = put_hexadecimal(put(out, "b:"), (Span){value, value + 1});
        return put_hexadecimal(put(out, ":"), (Span){value + 1, element.value.end});
    case DOCUMENT:
    case ARRAY:
        out = put(out, element.type == DOCUMENT ? "d:(" : "a:(");
        for (Element item; out && take(&element.value, &item);) {
            if (element.type == DOCUMENT)
                out = put(put_token_text(out, item.name), "=");
            out = put_unbounded_token(out, item);
            out = put_suffix(out, size_of(element.value) ? "," : "");
        }
        return put_suffix(out, ")");
    default: return NULL;
    }
}

/* Writes what `encode_document_id` returns, into SUBJECT_TOKEN_ROOM bytes. Declines a token that
   may be so long that Python replaces it by a digest. The token is only right if the value has no
   defect, which write_event checks. */
static char *put_subject_token(char *out, Element element)
{
    if (size_of(element.value) > SUBJECT_TOKEN_LIMIT)
        return NULL;
    char *end = put_unbounded_token(out, element);
    return end && end - out <= SUBJECT_TOKEN_LIMIT ? end : NULL;
}
