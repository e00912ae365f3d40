/* Reads what Python needs to route an event. */

#pragma once

#include "messages.h"

enum { DOCUMENT_IS_NULL = 1, PRE_IMAGE_IS_NULL = 2 }; /* as in mnc.encode.raw_events */

typedef struct {
    Element operation, database, collection, token, type_bits, id, wall_time, cluster_time;
    Span key; /* the BSON of `documentKey` */
    int null_documents;
} Event;

/* Notes one field of an event. Declines a field of an unexpected form. */
static bool read_field(Event *event, Element field)
{
    Span fields = field.value;
    if (equals(field.name, "_id"))
        return field.type == DOCUMENT && take_named(&fields, &event->token, "_data", STRING) &&
               (fields.at == fields.end ||
                (take_named(&fields, &event->type_bits, "_typeBits", BINARY) &&
                 *event->type_bits.value.at == 0 && fields.at == fields.end));
    if (equals(field.name, "operationType")) {
        event->operation = field;
        return field.type == STRING;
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
        event->wall_time = field;
        return field.type == DATE && is_iso_date((int64_t)uint64_at(field.value.at));
    }
    if (equals(field.name, "clusterTime")) {
        event->cluster_time = field;
        return field.type == TIMESTAMP;
    }
    bool is_pre_image = equals(field.name, "fullDocumentBeforeChange");
    if (is_pre_image || equals(field.name, "fullDocument")) {
        if (field.type == NULL_VALUE)
            event->null_documents |= is_pre_image ? PRE_IMAGE_IS_NULL : DOCUMENT_IS_NULL;
        return field.type == DOCUMENT || field.type == NULL_VALUE;
    }
    return !equals(field.name, "truncated") && !equals(field.name, "tenantChange");
}

/* Whether a resume token can be cut and written without looking at its characters again. */
static bool is_plain_token(Span token)
{
    uint8_t is_unusual = size_of(token) == 0; /* not a bool, so that the loop is vectorized */
    for (const uint8_t *at = token.at; at < token.end; at++)
        is_unusual |= (uint8_t)((uint8_t)(*at - '0') > 'Z' - '0');
    return !is_unusual;
}

/* Reads the change of a document, or the event for a snapshot's document. Declines all others. */
static bool read_event(Event *event, Span fields)
{
    memset(event, 0, sizeof *event);
    bool is_of_snapshot = is_snapshot_event(fields);
    Element field;
    while (fields.at < fields.end)
        if (!take(&fields, &field) || !read_field(event, field))
            return false;
    if (!event->database.type || !event->id.type || !is_utf8(event->database.value) ||
        !is_utf8(event->collection.value))
        return false;
    Span operation = event->operation.value;
    bool has_time = event->wall_time.type || event->cluster_time.type;
    if (is_of_snapshot)
        return equals(operation, "read") && !event->token.type && !has_time;
    return has_time && is_plain_token(event->token.value) &&
           (equals(operation, "insert") || equals(operation, "update") ||
            equals(operation, "replace") || equals(operation, "delete"));
}

/* Prefers `wallTime`, which has milliseconds, but which a pipeline may have removed. */
static double committed_at_s(const Event *event)
{
    if (event->wall_time.type)
        return (double)uint64_at(event->wall_time.value.at) / 1000;
    return event->cluster_time.type ? uint32_at(event->cluster_time.value.at + 4) : 0;
}
