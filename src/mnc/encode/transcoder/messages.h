/* Writes all parts of a batch of messages. */

#pragma once

#include "headers.h"
#include "payloads.h"

/* The parts of mnc.encode.plan.Plan, which apply to all events of one call. */
typedef struct {
    Element hidden;
    Span frames, subject_fields, header_fields;
    bool has_cloud_event_subject, has_transaction_header;
    int64_t now_ms;
} Options;

typedef struct {
    Span event; /* the input: the event's fields, and for a snapshot's document its resume token */
    Span token;
    bool is_written; /* false if the event was declined */
    Text payload, short_payload, subject_fields, cloud_event_subject, header_lines;
} Message;

/* Whether `follow` treats each of these fields' names as a name, and not as a path or an index. */
static bool has_simple_names(Span fields)
{
    for (Element field; take(&fields, &field);)
        if (has_dot(field.name) || consists_of(field.name, is_digit))
            return false;
    return true;
}

/* The tree of hidden fields starts at the event, and applies to paths and arrays at every level.
   Python only does that within documents, so both agree as long as the levels above have neither. */
static bool has_simple_layout(Span event)
{
    Element update = find(event, text_of("updateDescription"));
    return has_simple_names(event) && update.type != ARRAY &&
           (update.type != DOCUMENT || has_simple_names(update.value));
}

/* Writes an event's payload: its frame, or the whole event if its operation has only a style. */
static bool write_payload(Writer *writer, Span fields, const Options *options, Text *payload)
{
    Plan plan = {options->hidden, {0}};
    Element pieces = {0}, frame = {0};
    if (plan.hidden.type && !has_simple_layout(fields))
        return false;
    if (size_of(options->frames))
        frame = find(options->frames, find(fields, text_of("operationType")).value);
    if (size_of(options->frames) && frame.type != INT32) {
        plan.wanted = find(frame.value, text_of("wanted")).value;
        pieces = find(frame.value, text_of("pieces"));
        if (pieces.type != ARRAY)
            return false;
        memset(writer->slots, 0, sizeof writer->slots);
    }
    writer->style = frame.type == INT32 ? *frame.value.at : EXTENDED;
    if (writer->style >= STYLES)
        return false;
    /* The whole event is written even for a frame: that checks it, and fills the slots. */
    payload->begin = writer->size;
    bool has_plan = plan.hidden.type || size_of(plan.wanted);
    if (!write_elements(writer, fields, true, has_plan ? &plan : NULL, 0))
        return false;
    if (pieces.type) {
        size_t framed = writer->size;
        if (!write_frame(writer, pieces.value, options->now_ms))
            return false;
        /* Drop the event and its slots, or the buffer would grow to three times the payloads. */
        memmove(writer->bytes + payload->begin, writer->bytes + framed, writer->size - framed);
        writer->size -= framed - payload->begin;
    }
    payload->end = writer->size;
    writer->style = EXTENDED;
    return true;
}

/* Whether a field of the shard key is hidden, at least in part. Python rejects such an event. */
static bool has_hidden_key(Span fields, Element hidden)
{
    Element plan = find(hidden.value, text_of("documentKey")), field;
    if (plan.type != DOCUMENT)
        return false;
    Element key = find(fields, text_of("documentKey"));
    while (key.type == DOCUMENT && take(&key.value, &field))
        if (follow(plan, field.name).type != 0)
            return true;
    return false;
}

static bool write_event(Writer *writer, Span fields, const Options *options, Message *message)
{
    if (options->hidden.type != 0 && has_hidden_key(fields, options->hidden))
        return false;
    writer->has_dotted_path = writer->has_ambiguity = false;
    if (!write_payload(writer, fields, options, &message->payload) ||
        (writer->has_dotted_path && writer->has_ambiguity))
        return false;
    size_t begin = writer->size;
    if (message->payload.end - message->payload.begin >= SHORTENED_FROM &&
        !write_short_payload(writer, fields, &(Plan){options->hidden, {0}}))
        return false;
    message->short_payload = (Text){begin, writer->size};
    begin = writer->size;
    if (size_of(options->subject_fields) &&
        !write_subject_fields(writer, fields, options->subject_fields, options->hidden))
        return false;
    message->subject_fields = (Text){begin, writer->size};
    begin = writer->size;
    if (options->has_transaction_header && !write_transaction_header(writer, fields))
        return false;
    if (size_of(options->header_fields) &&
        !write_field_headers(writer, fields, options->header_fields, options->hidden))
        return false;
    message->header_lines = (Text){begin, writer->size};
    return !options->has_cloud_event_subject ||
           write_cloud_event_subject(writer, fields, &message->cloud_event_subject);
}

/* The first element of the event for a snapshot's document. The literal's own zero ends it. */
static const char READ_OPERATION[] = "\x02operationType\0\x05\0\0\0read";

static bool is_snapshot_event(Span fields)
{
    return size_of(fields) >= sizeof READ_OPERATION &&
           memcmp(fields.at, READ_OPERATION, sizeof READ_OPERATION) == 0;
}

static uint8_t *append(uint8_t *out, const void *bytes, size_t size)
{
    memcpy(out, bytes, size);
    return out + size;
}

enum { ADDED_FIELDS_ROOM = 64 }; /* for what copy_event adds, apart from the token's text */

/* Copies an event's fields and a terminating zero. The event for a snapshot's document gets its
   resume token and its time on the way, at the same places as in `with_token`. */
static Span copy_event(uint8_t *copy, const Message *message, int64_t now_ms)
{
    uint8_t *out = copy;
    Span rest = message->event;
    if (message->token.at && is_snapshot_event(rest)) {
        uint32_t string_length = (uint32_t)size_of(message->token) + 1;
        uint32_t document_length = 4 + sizeof "\x02_data" + 4 + string_length + 1;
        out = append(append(out, "\x03_id", sizeof "\x03_id"), &document_length, 4);
        out = append(append(out, "\x02_data", sizeof "\x02_data"), &string_length, 4);
        out = append(append(out, message->token.at, size_of(message->token)), "\0", 2);
        out = append(out, READ_OPERATION, sizeof READ_OPERATION);
        out = append(append(out, "\x09wallTime", sizeof "\x09wallTime"), &now_ms, 8);
        rest.at += sizeof READ_OPERATION;
    }
    out = append(out, rest.at, size_of(rest));
    *out = 0;
    return (Span){copy, out};
}

/* Writes all messages, and returns false if memory runs out. Doesn't need the GIL. */
static bool write_messages(Writer *writer, Message *messages, size_t count, Options options)
{
    size_t total = 0, largest = 0;
    for (size_t i = 0; i < count; i++) {
        size_t size = size_of(messages[i].event) + size_of(messages[i].token) + ADDED_FIELDS_ROOM;
        total += size, largest = size > largest ? size : largest;
    }
    /* Strings are read in whole vectors, so all input is copied to a buffer with room at its end. */
    size_t hidden_size = size_of(options.hidden.value) + 1;
    uint8_t *copies = malloc(hidden_size + largest + VECTOR);
    /* Twice the size of the BSON is usually enough, so the output doesn't have to move. */
    if (copies == NULL || reserve(writer, 2 * total + 1) == NULL) {
        free(copies);
        return false;
    }
    *append(copies, options.hidden.value.at, hidden_size - 1) = 0;
    options.hidden.value = (Span){copies, copies + hidden_size - 1};
    for (Message *message = messages; message < messages + count; message++) {
        size_t size = writer->size;
        limit_access(copies + hidden_size, largest, largest + VECTOR);
        Span fields = copy_event(copies + hidden_size, message, options.now_ms);
        limit_access(fields.at, size_of(fields) + VECTOR, largest + VECTOR);
        if (!(message->is_written = write_event(writer, fields, &options, message)))
            writer->size = size;
    }
    free(copies);
    return true;
}
