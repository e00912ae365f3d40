/* Writes an event according to a plan: hides fields, and fills a frame. */

#pragma once

#include "documents.h"
#include "writer.h"

/* Writes a closing bracket, in place of the comma after the last element if there is one. */
INLINE bool close_container(Writer *writer, const char *bracket)
{
    if (writer->bytes[writer->size - 1] == ',')
        writer->size--;
    return write_literal(writer, bracket);
}

static bool write_elements(Writer *writer, Span elements, bool are_fields, const Plan *plan,
                           int depth);

static bool write_mask(Writer *writer, Element element, Element mask, int depth);

static bool is_masked(const Plan *plan, Element element)
{
    /* The items of an array are masked one by one. */
    return plan && (plan->hidden.type == STRING || plan->hidden.type == BINARY) &&
           element.type != ARRAY;
}

/* Writes a value and a comma. `plan` is NULL if nothing in the value is hidden or wanted. */
INLINE bool write_value(Writer *writer, Element element, const Plan *plan, int depth)
{
    if (is_masked(plan, element))
        return write_mask(writer, element, plan->hidden, depth) && write_literal(writer, ",");
    if (plan && (element.type == DOCUMENT || element.type == ARRAY))
        return write_elements(writer, element.value, element.type == DOCUMENT, plan, depth + 1) &&
               write_literal(writer, ",");
    if (plan && (element.type == DB_POINTER || element.type == SCOPED_CODE))
        return false; /* Python hides fields within these, too */
    char *out = reserve_for(writer, element.value);
    return out && note_end(writer, put_value(out, element, writer->style, depth), ",");
}

INLINE bool write_name(Writer *writer, Span name)
{
    char *out = reserve_for(writer, name);
    return out && note_end(writer, put_name(out, &name.at), "");
}

/* Writes the replacement of a masked value: a fixed string, or the HMAC of the value's Extended JSON. */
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

/* Writes an update's `truncatedArrays` as Debezium does, which calls `newSize` just `size`. */
static bool write_truncated_arrays(Writer *writer, Element arrays, const Plan *plan)
{
    Element item, path, size, hidden = {0};
    Span trees = plan ? plan->hidden.value : (Span){0};
    if (arrays.type != ARRAY || (plan && !take(&trees, &hidden)) || !write_literal(writer, "["))
        return false;
    while (take(&arrays.value, &item)) {
        if (item.type != DOCUMENT || !take_named(&item.value, &path, "field", STRING) ||
            !take_named(&item.value, &size, "newSize", INT32))
            return false;
        if (follow(hidden, path.value).type == NULL_VALUE)
            continue;
        if (!write_literal(writer, "{\"field\":") || !write_value(writer, path, NULL, 0) ||
            !write_literal(writer, "\"size\":") || !write_value(writer, size, NULL, 0) ||
            !close_container(writer, "},"))
            return false;
    }
    return close_container(writer, "]");
}

/* Whether a value has the type that its place in a frame expects. A pipeline can set any type. */
static bool suits(uint8_t type, uint8_t style, uint8_t form)
{
    if (style == DECLINE)
        return false;
    if (form == QUOTED)
        return type == DOCUMENT || type == NULL_VALUE || type == UNDEFINED;
    return form != NULL_IF_EMPTY || type == ARRAY;
}

/* Writes the value of a wanted field, and notes in a slot where it is. `request` has three bytes:
   the number of the slot, the style and the form. */
static bool fill_slot(Writer *writer, Element element, const Plan *plan, const uint8_t *request,
                      int depth)
{
    uint8_t slot = request[0], form = request[2];
    if (slot >= MAX_SLOTS || request[1] >= STYLES || !suits(element.type, request[1], form))
        return false;
    Text text = {writer->size, 0};
    writer->style = request[1];
    if (!write_value(writer, element, plan, depth)) /* every form needs its checks */
        return false;
    writer->style = EXTENDED;
    text.end = writer->size - 1; /* without the comma */

    size_t rewritten = writer->size; /* where a form writes the value a second time */
    bool is_null = element.type == NULL_VALUE || element.type == UNDEFINED;
    if (form == QUOTED && is_null)
        return true;
    if (form == QUOTED) {
        char *out = reserve(writer, 2 * (text.end - text.begin) + 64);
        if (!out || !note_end(writer, put_quoted(out, span_of(writer, text)), ""))
            return false;
        text = (Text){rewritten, writer->size};
    } else if (form == TRUNCATED_ARRAYS) {
        if (!write_truncated_arrays(writer, element, plan))
            return false;
        text = (Text){rewritten, writer->size};
    } else if (form == BARE && is_masked(plan, element)) {
        text.begin++, text.end--; /* a mask has no escapes, so only its quotation marks go */
    } else if (form == BARE && (is_null || is_text(element.type) || element.type == BINARY)) {
        Span data = element.value;
        if ((element.type == BINARY && !read_binary(element.value, &data)) ||
            !write_bytes(writer, data))
            return false;
        text = (Text){rewritten, writer->size};
    } else if (form == BARE && element.type == SCOPED_CODE) {
        return false;
    }
    bool is_empty_array = text.end - text.begin <= 2;
    if (!(is_empty_array && (form == NULL_IF_EMPTY || form == TRUNCATED_ARRAYS)))
        writer->slots[slot] = (Slot){true, text};
    return write_literal(writer, ","); /* or close_container might take a comma that ends `text` */
}

/* Fills all slots that want a field. */
static bool fill_slots(Writer *writer, Element element, const Plan *plan, Element requests, int depth)
{
    const uint8_t *request = requests.value.at + 1;
    for (; requests.type == BINARY && request + 3 <= requests.value.end; request += 3)
        if (!fill_slot(writer, element, plan, request, depth))
            return false;
    return request == requests.value.end;
}

/* Returns what happens to a field of a document to which `hidden` applies. */
INLINE Element follow_field(Writer *writer, Element hidden, Span name)
{
    if (!is_allow_list(hidden))
        return follow(hidden, name);
    if (is_for_paths(hidden)) {
        writer->has_dotted_path |= has_dot(name);
        return follow(hidden, name);
    }
    Element found = find_allowed(hidden, name);
    if (found.type == NULL_VALUE)
        writer->has_ambiguity |= consists_of(name, is_digit) || has_dot(name);
    return found;
}

/* Cuts the output back to `begin`. The value is written first, because Python also reports the
   defects of values that it removes. */
INLINE bool discard_value(Writer *writer, Element element, size_t begin, int depth)
{
    bool is_always_valid = element.type == DOUBLE || element.type == INT32 ||
                           element.type == INT64 || element.type == OBJECT_ID;
    if (!is_always_valid && !write_value(writer, element, NULL, depth))
        return false;
    writer->size = begin;
    return true;
}

/* Whether a value without fields becomes null where `hidden` applies. */
INLINE bool needs_fields(Element hidden)
{
    return is_allow_list(hidden) ||
           (hidden.type == DOCUMENT && find(hidden.value, text_of("")).type);
}

/* Writes an element's value according to the plan of its container. If the element is excluded,
   the output is cut back to `begin`, where the element's name was written. */
static bool write_planned(Writer *writer, Element element, bool is_field, const Plan *plan,
                          size_t begin, int depth)
{
    Plan own = {plan->hidden, {0}};
    Element requests = {0};
    if (plan->hidden.type == ARRAY) { /* the container lists paths: drop those of excluded fields */
        Span trees = plan->hidden.value, path = element.name;
        if (!take(&trees, &own.hidden) || !(is_field || read_path(element, &path)))
            return false;
        if (is_allow_list(own.hidden)) {
            writer->has_dotted_path |= has_dot(path);
            writer->has_ambiguity |= is_field; /* of `disambiguatedPaths` */
        }
        own.hidden = follow(own.hidden, path);
        if (own.hidden.type != NULL_VALUE)
            own.hidden.type = 0;
    } else if (is_field) {
        own.hidden = follow_field(writer, plan->hidden, element.name);
        if (own.hidden.type != NULL_VALUE) /* an excluded field fills no slot */
            requests = find(plan->wanted, element.name);
        if (requests.type == DOCUMENT)
            own.wanted = requests.value;
    }
    if (own.hidden.type == NULL_VALUE)
        return discard_value(writer, element, begin, depth);
    if (own.wanted.at && element.type == DB_POINTER) /* Python decodes it to a DBRef */
        return false;
    if (element.type != DOCUMENT && element.type != ARRAY && needs_fields(own.hidden)) {
        /* The value has no fields, unless Python decodes it to a DBRef. */
        if (element.type == DB_POINTER || !discard_value(writer, element, writer->size, depth))
            return false;
        element.type = NULL_VALUE, element.value.end = element.value.at;
    }
    const Plan *below = own.hidden.type || own.wanted.at ? &own : NULL;
    bool is_wanted = requests.type && requests.type != DOCUMENT;
    return is_wanted ? fill_slots(writer, element, below, requests, depth)
                     : write_value(writer, element, below, depth);
}

/* Writes a document or an array that may have hidden or wanted fields. */
static bool write_elements(Writer *writer, Span elements, bool are_fields, const Plan *plan,
                           int depth)
{
    Names names;
    /* A DBRef with wanted fields or with a list of paths is left to Python. */
    bool needs_dict = plan && (size_of(plan->wanted) || plan->hidden.type == ARRAY);
    begin_names(&names, elements, depth >= LEAST_REFERENCE_DEPTH && !needs_dict);
    if (depth > MAX_DEPTH || !write_literal(writer, are_fields ? "{" : "["))
        return false;
    while (elements.at < elements.end) {
        Element element;
        size_t begin = writer->size;
        if (!take(&elements, &element))
            return false;
        if (are_fields && !(check_name(&names, element.name) && write_name(writer, element.name)))
            return false;
        if (!(plan ? write_planned(writer, element, are_fields, plan, begin, depth)
                   : write_value(writer, element, NULL, depth)))
            return false;
    }
    return close_container(writer, are_fields ? "}" : "]");
}

/* Writes the same as `write_short_payload` in mnc.encode.payloads. */
static bool write_short_payload(Writer *writer, Span fields, const Plan *plan)
{
    static const char *const names[] = {
        "operationType", "clusterTime", "wallTime", "ns", "to", "documentKey",
    };
    Element token = find(fields, text_of("_id"));
    Span inner = token.value;
    if (token.type != DOCUMENT || !take(&inner, &token) || token.type != STRING)
        return false;
    /* Cut a long token as `ResumeToken` does. */
    bool is_cut = size_of(token.value) > TOKEN_LIMIT && token.value.end[-1] != 'G';
    if (is_cut)
        token.value.end = token.value.at + TOKEN_LIMIT;
    if (!write_literal(writer, "{\"_id\":{\"_data\":\"") || !write_bytes(writer, token.value) ||
        !write_literal(writer, is_cut ? "G\"}," : "\"},"))
        return false;
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        Element field = find(fields, text_of(names[i]));
        Plan own = {follow(plan->hidden, text_of(names[i])), {0}};
        size_t begin = writer->size;
        if (field.type && !(write_name(writer, field.name) && write_value(writer, field, &own, 0)))
            return false;
        /* Python measures {"":value}, whereas "name":value and a comma were written here. */
        if (writer->size - begin + 1 > SHORT_FIELD_LIMIT + strlen(names[i]))
            writer->size = begin;
    }
    return close_container(writer, "}");
}

/* Joins the pieces of a frame. A string is copied, null stands for the time, and two bytes of binary
   data for the number of a slot and what to do if that slot isn't filled. */
static bool write_frame(Writer *writer, Span pieces, int64_t now_ms)
{
    for (Element piece; take(&pieces, &piece);) {
        bool is_written;
        if (piece.type == STRING) {
            is_written = write_bytes(writer, piece.value);
        } else if (piece.type == NULL_VALUE) {
            char *out = reserve(writer, 32);
            is_written = out && note_end(writer, put_integer(out, now_ms), "");
        } else if (piece.type != BINARY || size_of(piece.value) != 3 ||
                   piece.value.at[1] >= MAX_SLOTS) {
            is_written = false;
        } else if (writer->slots[piece.value.at[1]].is_filled) {
            Text text = writer->slots[piece.value.at[1]].text;
            /* Reserve first, so that write_bytes doesn't move its own input. */
            is_written = reserve(writer, text.end - text.begin + 1) &&
                         write_bytes(writer, span_of(writer, text));
        } else {
            uint8_t if_absent = piece.value.at[2];
            is_written = if_absent != ABSENT_DECLINES &&
                         write_literal(writer, if_absent == ABSENT_IS_NULL ? "null" : "");
        }
        if (!is_written)
            return false;
    }
    return true;
}
