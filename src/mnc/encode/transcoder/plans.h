/* Looks up what a plan of mnc.encode.plan says about a field. */

#pragma once

#include "scalars.h"
#include "subject_tokens.h"

/* What to do with the fields of one document within an event. Both parts are BSON documents that
   mirror the document's structure; mnc.encode.plan describes them. */
typedef struct {
    Element hidden; /* a subtree of hidden fields, or how to hide this value; type 0 for neither */
    Span wanted;    /* the fields whose values the payload's frame needs; empty for none */
} Plan;

/* These three lists have the same order as `Style`, `Form` and `IfAbsent` in mnc.encode.plan. */
static char *(*const put_by_style[])(char *, Element) = {
    put_scalar, put_plain_scalar, put_strict_scalar, put_time, put_increment, decline,
    put_canonical_scalar,
};
enum { AS_IT_IS, QUOTED, NULL_IF_EMPTY, BARE, TRUNCATED_ARRAYS };
enum { ABSENT_IS_NULL, ABSENT_IS_EMPTY, ABSENT_DECLINES };

enum { EXTENDED, PLAIN, DECLINE = 5, STYLES = sizeof put_by_style / sizeof *put_by_style };

enum { MAX_SLOTS = 16 }; /* how many values a frame can have */

/* Whether a subtree of hidden fields begins with ONLY_NAMES or ONLY_PATHS of mnc.encode.plan. */
INLINE bool is_allow_list(Element hidden)
{
    return hidden.type == DOCUMENT && size_of(hidden.value) > 2 && hidden.value.at[1] == '.';
}

INLINE bool is_for_paths(Element allow_list) { return allow_list.value.at[2] == '.'; }

/* Looks up a name in the table of `to_allow_list`. The result is null if the name isn't listed. */
INLINE Element find_allowed(Element allow_list, Span name)
{
    const uint8_t *length = allow_list.value.at + (is_for_paths(allow_list) ? 4 : 3);
    const uint8_t *slots = length + 5, *fields = slots + uint32_at(length);
    uint32_t last = uint32_at(length) / 4 - 1, slot = 0;
    for (const uint8_t *at = name.at; at < name.end; at++)
        slot = slot * 31 + *at;
    for (uint32_t offset; (offset = uint32_at(slots + 4 * (slot & last))); slot++) {
        Span rest = {fields + offset - 1, allow_list.value.end};
        Element found;
        if (take(&rest, &found) && is_same(found.name, name))
            return found.type == BOOLEAN ? (Element){0} : found;
    }
    return (Element){.type = NULL_VALUE};
}

/* Looks up a dotted path in the tree of hidden fields, like `_follow` in mnc.encode.hidden_fields.
   Array indexes in the path are skipped, because the tree has none. */
INLINE Element follow(Element hidden, Span path)
{
    while (hidden.type == DOCUMENT) {
        const uint8_t *dot = memchr(path.at, '.', size_of(path));
        Span name = {path.at, dot ? dot : path.end};
        bool is_index = consists_of(name, is_digit);
        if (is_allow_list(hidden) && (!is_index || is_for_paths(hidden)))
            hidden = find_allowed(hidden, name); /* a path never begins with an index */
        else if (!is_index)
            hidden = find(hidden.value, name);
        if (dot == NULL)
            break;
        path.at = dot + 1;
    }
    return hidden;
}

INLINE bool has_dot(Span name) { return memchr(name.at, '.', size_of(name)) != NULL; }

/* Reads the path in an item of an update's `removedFields` or `truncatedArrays`. */
static bool read_path(Element item, Span *path)
{
    Span fields = item.value;
    if (item.type == DOCUMENT && !(take(&fields, &item) && equals(item.name, "field")))
        return false;
    *path = item.value;
    return item.type == STRING;
}
