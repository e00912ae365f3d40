/* Detects repeated and reserved field names, which only Python reports. */

#pragma once

#include "bson.h"

/* Hashes a field's name. Reads up to seven bytes past the name's terminating zero. */
INLINE uint32_t hash_name(Span name)
{
    const uint64_t factor = 0x9E3779B97F4A7C15u;
    uint64_t mixed = 0;
    for (; size_of(name) >= 8; name.at += 8) {
        mixed = (mixed ^ uint64_at(name.at)) * factor;
        mixed ^= mixed >> 29;
    }
    mixed ^= uint64_at(name.at) << (56 - 8 * size_of(name)); /* the rest, up to its zero */
    return (uint32_t)(mixed * factor >> 32);
}

/* Checks with a hash table that no two fields have the same name. Declines if the names collide so
   often that the check would take quadratic time. */
static bool are_names_distinct(Span fields)
{
    Element field;
    size_t capacity = 4, count = 0;
    for (Span rest = fields; take(&rest, &field);)
        count++;
    while (capacity < 2 * count)
        capacity *= 2;
    const uint8_t **names = calloc(capacity, sizeof *names);
    size_t probes_left = 16 * count;
    bool are_distinct = names != NULL;
    while (are_distinct && take(&fields, &field)) {
        size_t place = (size_t)((uint64_t)hash_name(field.name) * capacity >> 32);
        for (; are_distinct && names[place]; place = (place + 1) % capacity)
            are_distinct = probes_left-- && strcmp((const char *)names[place],
                                                   (const char *)field.name.at) != 0;
        names[place] = field.name.at;
    }
    free(names);
    return are_distinct;
}

/* Whether Extended JSON uses this name for a type; see TYPE_NAMES in mnc.mongo. */
static bool is_type_name(Span name)
{
    static const char *const names[] = {
        "$binary",    "$code",          "$date",         "$dbPointer",         "$maxKey",
        "$minKey",    "$numberDecimal", "$numberDouble", "$numberInt",         "$numberLong",
        "$oid",       "$scope",         "$symbol",       "$regularExpression", "$timestamp",
        "$undefined", "$uuid",
    };
    for (size_t i = 0; i < sizeof names / sizeof *names; i++)
        if (equals(name, names[i]))
            return true;
    return false;
}

enum { FEW_FIELDS = 64 };

/* Checks the names of one document while its fields are written. For the first FEW_FIELDS names,
   comparing hashes is enough to rule out a repetition. After more names or an equal hash,
   are_names_distinct checks the whole document once. */
typedef struct {
    Span fields;
    bool allows_reference; /* false where Python would treat a DBRef differently from a dict */
    bool are_distinct;     /* whether are_names_distinct has passed */
    size_t count;
    uint64_t seen; /* one bit for the first six bits of each hash, which saves most comparisons */
    uint32_t hashes[FEW_FIELDS];
} Names;

INLINE void begin_names(Names *names, Span fields, bool allows_reference)
{
    names->fields = fields, names->allows_reference = allows_reference;
    names->are_distinct = false, names->count = 0, names->seen = 0;
}

static bool check_dollar_name(const Names *names, Span name)
{
    if (!equals(name, "$ref"))
        return !is_type_name(name);
    return !may_be_reference(names->fields) ||
           (names->allows_reference && is_standard_reference(names->fields));
}

/* Declines a repeated name and the name of a type, which are defects, and an unusual DBRef. */
INLINE bool check_name(Names *names, Span name)
{
    if (*name.at == '$' && !check_dollar_name(names, name))
        return false;
    if (names->are_distinct)
        return true;
    uint32_t hash = hash_name(name);
    uint64_t bit = 1ull << (hash >> 26);
    bool is_known = false;
    if (names->seen & bit)
        for (size_t i = 0; i < names->count; i++)
            is_known |= names->hashes[i] == hash;
    if (is_known || names->count == FEW_FIELDS)
        return names->are_distinct = are_names_distinct(names->fields);
    names->seen |= bit;
    names->hashes[names->count++] = hash;
    return true;
}
