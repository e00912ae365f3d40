/* The growing buffer for the output. */

#pragma once

#include "hmac.h"
#include "plans.h"

typedef struct {
    size_t begin, end; /* offsets into a Writer's bytes, which move when they grow */
} Text;

/* Where the value of a wanted field was written, until write_frame copies it into the payload. */
typedef struct {
    bool is_filled;
    Text text;
} Slot;

typedef struct {
    char *bytes;
    size_t size, capacity;
    uint8_t style;
    Hmac hmac;
    Slot slots[MAX_SLOTS]; /* for the current event */
    /* Whether an allow-list has met a dotted path in the current event, and something that may
       give such a path an unusual meaning. Only Python decides an event that has both. */
    bool has_dotted_path, has_ambiguity;
} Writer;

/* Makes room for `size` more bytes, and returns where to write them; NULL if memory runs out. */
INLINE char *reserve(Writer *writer, size_t size)
{
    if (writer->capacity - writer->size < size) {
        size_t capacity = 2 * writer->capacity + size;
        char *bytes = realloc(writer->bytes, capacity);
        if (bytes == NULL)
            return NULL;
        writer->bytes = bytes;
        writer->capacity = capacity;
    }
    limit_access(writer->bytes + writer->size, size, writer->capacity - writer->size);
    return writer->bytes + writer->size;
}

/* Makes room for the JSON of any BSON. An empty regular expression grows most, from 4 bytes to 54. */
INLINE char *reserve_for(Writer *writer, Span bson)
{
    return reserve(writer, 14 * size_of(bson) + 128);
}

/* Accepts the output of a put_* function, which ends at `end`, and appends `after`. Returns false
   if that function has declined. */
INLINE bool note_end(Writer *writer, char *end, const char *after)
{
    if (end)
        writer->size = (size_t)(put(end, after) - writer->bytes);
    return end != NULL;
}

INLINE bool write_literal(Writer *writer, const char *text)
{
    return note_end(writer, reserve(writer, strlen(text)), text);
}

static Span span_of(const Writer *writer, Text text)
{
    const uint8_t *bytes = (const uint8_t *)writer->bytes;
    return (Span){bytes + text.begin, bytes + text.end};
}

/* Appends bytes from outside of the Writer. */
static bool write_bytes(Writer *writer, Span bytes)
{
    char *out = reserve(writer, size_of(bytes) + 1);
    if (out)
        memcpy(out, bytes.at, size_of(bytes));
    return out && note_end(writer, out + size_of(bytes), "");
}
