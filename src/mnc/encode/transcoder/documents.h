/* Writes documents that no plan applies to. */

#pragma once

#include "field_names.h"
#include "plans.h"

/* The event is at depth 0, and `fullDocument` at depth 1. Python expects both to be dicts. */
enum { LEAST_REFERENCE_DEPTH = 2 };

static char *put_elements(char *out, Span elements, bool are_fields, uint8_t style, int depth);

/* Writes a deprecated DBPointer as the DBRef to which Python decodes it. */
static char *put_db_pointer(char *out, Span value, uint8_t style)
{
    Element collection, id;
    if (!take_value(&value, &collection, STRING) || !take_value(&value, &id, OBJECT_ID))
        return NULL;
    out = put_suffix(put_text(put(out, "{\"$ref\":"), collection.value), ",\"$id\":");
    return out ? put_suffix(put_by_style[style](out, id), "}") : NULL;
}

static char *put_scoped_code(char *out, Span value, uint8_t style, int depth)
{
    Element code, scope;
    if (!take_value(&value, &code, STRING) || !take_value(&value, &scope, DOCUMENT) ||
        size_of(value))
        return NULL;
    out = put_text(put(out, style == PLAIN ? "{\"code\":" : "{\"$code\":"), code.value);
    out = put_suffix(out, style == PLAIN ? ",\"scope\":" : ",\"$scope\":");
    return out ? put_suffix(put_elements(out, scope.value, true, style, depth + 1), "}") : NULL;
}

INLINE char *put_value(char *out, Element element, uint8_t style, int depth)
{
    if (element.type == DOCUMENT || element.type == ARRAY)
        return put_elements(out, element.value, element.type == DOCUMENT, style, depth + 1);
    if (element.type == DB_POINTER)
        return put_db_pointer(out, element.value, style);
    if (element.type == SCOPED_CODE)
        return put_scoped_code(out, element.value, style, depth);
    /* The default style is inlined, which saves an indirect call for each value. */
    return style == EXTENDED ? put_scalar(out, element) : put_by_style[style](out, element);
}

/* Takes an element and writes its value. With a constant `type`, the compiler removes the switches
   of take_value and put_scalar. */
INLINE char *put_next(char *out, Span *elements, uint8_t type, Span name, uint8_t style, int depth)
{
    Element element;
    bool is_taken = take_rest(elements, &element, type, name.end);
    return is_taken ? put_value(out, element, style, depth) : NULL;
}

/* Writes a document or an array that has no hidden or wanted fields. Most of the time is spent
   here, so a name is copied while its end is searched, and each common type has its own case. */
static char *put_elements(char *out, Span elements, bool are_fields, uint8_t style, int depth)
{
    Names names;
    begin_names(&names, elements, depth >= LEAST_REFERENCE_DEPTH);
    if (depth > MAX_DEPTH)
        return NULL;
    *out++ = are_fields ? '{' : '[';
    while (elements.at < elements.end) {
        Span name = {elements.at + 1, elements.at + 1};
        if (!are_fields)
            name.end = find_zero(name.at, elements.end);
        else if (!(out = put_name(out, &name.end)) || !check_name(&names, name))
            return NULL;
        switch (*elements.at) {
#define CASE(type) case type: out = put_next(out, &elements, type, name, style, depth); break;
            CASE(DOUBLE) CASE(STRING) CASE(DOCUMENT) CASE(ARRAY) CASE(BINARY) CASE(OBJECT_ID)
            CASE(BOOLEAN) CASE(DATE) CASE(NULL_VALUE) CASE(INT32) CASE(TIMESTAMP) CASE(INT64)
            CASE(DECIMAL)
        default: out = put_next(out, &elements, *elements.at, name, style, depth);
        }
        if (out == NULL)
            return NULL;
        *out++ = ',';
    }
    out -= out[-1] == ',';
    *out++ = are_fields ? '}' : ']';
    return out;
}
