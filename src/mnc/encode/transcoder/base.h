/* The limits and macros that all parts share. */

#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#if !defined(__SIZEOF_INT128__) || __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "This module needs 128-bit integers and a little-endian machine; mnc runs without it, too."
#endif

__extension__ typedef unsigned __int128 uint128;

/* For functions that run once per element, where calls would take a third of the time. */
#define INLINE static inline __attribute__((always_inline))

#define IN_EACH_BYTE(value) (0x0101010101010101u * (value))

/* MongoDB allows 100 levels of nesting in a document, and the event adds a few. */
enum { MAX_DEPTH = 110 };

enum { VECTOR = 16 }; /* how many bytes of a string are examined at once */

enum { TOKEN_LIMIT = 512 };                               /* as in mnc.resume_token */
enum { SUBJECT_TOKEN_LIMIT = 200 };                       /* as in mnc.encode.document_id */
enum { HEADER_VALUE_LIMIT = 512 };                        /* as in mnc.encode.header_fields */
enum { SHORTENED_FROM = 4096, SHORT_FIELD_LIMIT = 1024 }; /* as in mnc.encode.payloads */

/* Tells AddressSanitizer that only the first `size` bytes of a buffer may be used for now. Without
   this, the buffer's spare capacity would hide an overrun. Does nothing in a normal build. */
#ifdef WITH_SANITIZERS
#include <sanitizer/asan_interface.h>
static void limit_access(const void *buffer, size_t size, size_t capacity)
{
    enum { GUARD = 128 }; /* poisoning all spare bytes each time would take quadratic time */
    size_t spare = capacity - size;
    __asan_unpoison_memory_region(buffer, size);
    __asan_poison_memory_region((const char *)buffer + size, spare < GUARD ? spare : GUARD);
}
#else
#define limit_access(buffer, size, capacity) ((void)0)
#endif
