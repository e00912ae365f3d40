/* Finds the updates whose documents mnc.mongo.changes.update_lookup adds. */

#pragma once

#include "bson.h"

typedef struct {
    const uint8_t *placeholder; /* NULL if the event has none */
    Span database, collection;
    Span uuid; /* the collection's, in hexadecimal */
    Span id;   /* the whole element `_id` of `documentKey` */
} Update;

/* Finds the whole element `_id` among the fields of a document or of a `documentKey`. */
static bool find_id(Span fields, Span *id)
{
    Element field;
    for (id->at = fields.at; take(&fields, &field); id->at = fields.at)
        if (equals(field.name, "_id"))
            return id->end = fields.at, true;
    return false;
}

static bool skip(Span *text, size_t size)
{
    if (size_of(*text) < size)
        return false;
    text->at += size;
    return true;
}

static bool skip_prefix(Span *text, const char *prefix)
{
    size_t size = strlen(prefix);
    return size_of(*text) >= size && memcmp(text->at, prefix, size) == 0 && skip(text, size);
}

/* Finds the collection's UUID in a resume token, like the pattern `_TOKEN`. */
static bool read_uuid(Span token, Span *uuid)
{
    if (!skip_prefix(&token, "82") || !skip(&token, 16) || /* the cluster time */
        !(skip_prefix(&token, "2B022C0100") || skip_prefix(&token, "2B042C0100")))
        return false;
    size_t index_digits; /* of the event's index within its transaction */
    if (skip_prefix(&token, "29"))
        index_digits = 0;
    else if (skip_prefix(&token, "2B"))
        index_digits = 2;
    else if (skip_prefix(&token, "2C"))
        index_digits = 4;
    else if (skip_prefix(&token, "2D"))
        index_digits = 6;
    else
        return false;
    if (!skip(&token, index_digits) || !skip_prefix(&token, "6E5A1004") ||
        size_of(token) < 2 * UUID_SIZE)
        return false;
    *uuid = (Span){token.at, token.at + 2 * UUID_SIZE};
    return true;
}

/* Reads any event. Declines one with a placeholder unless it has MongoDB's own layout. */
static bool read_update(Update *update, Span fields, Span placeholder)
{
    Element field, token, database, collection;
    update->placeholder = NULL;
    for (Span rest = fields; rest.at < rest.end && !update->placeholder;) {
        const uint8_t *begin = rest.at;
        if (!take(&rest, &field))
            return false;
        if (is_same((Span){begin, rest.at}, placeholder))
            update->placeholder = begin;
    }
    if (!update->placeholder)
        return true;
    if (!take_named(&fields, &field, "_id", DOCUMENT) ||
        !take_named(&field.value, &token, "_data", STRING) ||
        !read_uuid(token.value, &update->uuid))
        return false;
    while (!equals(field.name, "ns"))
        if (!take(&fields, &field))
            return false;
    if (field.type != DOCUMENT || !take_named(&field.value, &database, "db", STRING) ||
        !take_named(&field.value, &collection, "coll", STRING) || size_of(field.value))
        return false;
    update->database = database.value, update->collection = collection.value;
    return take_named(&fields, &field, "documentKey", DOCUMENT) && find_id(field.value, &update->id);
}

static bool has_same_origin(const Update *one, const Update *other)
{
    return is_same(one->uuid, other->uuid) && is_same(one->database, other->database) &&
           is_same(one->collection, other->collection);
}
