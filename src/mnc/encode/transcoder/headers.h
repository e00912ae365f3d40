/* Writes the values that subjects and headers take from an event. */

#pragma once

#include "documents.h"
#include "subject_tokens.h"
#include "writer.h"

/* Writes the subject token for each `{field:PATH}`, with dots in between. `paths` has an array of
   names for each. */
static bool write_subject_fields(Writer *writer, Span event, Span paths, bool has_hidden)
{
    Element document = find(event, text_of("fullDocument"));
    /* Python also uses the pre-image if all fields are excluded, which `_id` never is. */
    bool may_become_empty =
        has_hidden && size_of(document.value) && !find(document.value, text_of("_id")).type;
    if (size_of(document.value) == 0)
        document = find(event, text_of("fullDocumentBeforeChange"));
    for (Element path; take(&paths, &path);) {
        Element value = document;
        for (Element name; take(&path.value, &name);) {
            if (value.type == DOCUMENT && may_be_reference(value.value))
                return false;
            value = value.type == DOCUMENT ? find(value.value, name.value) : (Element){0};
        }
        if (!value.type && may_become_empty)
            return false;
        if (!value.type)
            value.type = NULL_VALUE;
        char *out = reserve(writer, SUBJECT_TOKEN_ROOM);
        if (!out || !note_end(writer, put_subject_token(out, value), size_of(paths) ? "." : ""))
            return false;
    }
    return true;
}

/* Writes the value of the header `ce-subject`, like `subject_of` in mnc.encode.headers. */
static bool write_cloud_event_subject(Writer *writer, Span event, Text *text)
{
    Element key = find(event, text_of("documentKey"));
    Element id = key.type == DOCUMENT ? find(key.value, text_of("_id")) : (Element){0};
    Text plain = {writer->size, 0};
    if (is_text(id.type)) {
        if (!write_bytes(writer, id.value))
            return false;
        plain.end = writer->size;
    } else {
        char *out = reserve_for(writer, id.value);
        if (!out || id.type == SCOPED_CODE || !note_end(writer, put_value(out, id, PLAIN, 1), ""))
            return false;
        bool is_quoted = writer->bytes[plain.begin] == '"';
        plain = (Text){plain.begin + is_quoted, writer->size - is_quoted};
    }
    text->begin = writer->size;
    char *out = reserve(writer, 3 * (plain.end - plain.begin) + 1);
    if (out)
        note_end(writer, put_percent_encoded(out, span_of(writer, plain), is_safe_in_header), "");
    text->end = writer->size;
    return out != NULL;
}

/* Writes the line that `transaction_header` in mnc.encode.headers returns. */
static bool write_transaction_header(Writer *writer, Span event)
{
    Element number = find(event, text_of("txnNumber"));
    if (!number.type)
        return true;
    Element session = find(event, text_of("lsid"));
    if (session.type != DOCUMENT)
        return true;
    Element id = find(session.value, text_of("id"));
    char *out = reserve(writer, 128);
    if (!out || number.type != INT64 || id.type != BINARY || !is_uuid(id.value))
        return false;
    out = put(put_uuid(put(out, "ce-transaction: "), id.value.at + 1), ":");
    return note_end(writer, put_integer(out, (int64_t)uint64_at(number.value.at)), "\r\n");
}
