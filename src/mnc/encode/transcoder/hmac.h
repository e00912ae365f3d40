/* Computes SHA-256 (FIPS 180-4) and HMAC (RFC 2104), for hashed fields. */

#pragma once

#include "bson.h"

/* Python's hashlib can't be called without the GIL, and spends 0.7 µs on each call. */

typedef struct {
    uint32_t words[8];
} Hash;

enum { BLOCK = 64, DIGEST = 32 };

static const Hash EMPTY_HASH = {
    {0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19},
};

static const uint32_t ROUND_CONSTANTS[] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
};

static uint32_t rotated(uint32_t word, int bits) { return word >> bits | word << (32 - bits); }

static void add_block_portably(Hash *hash, const uint8_t *block)
{
    uint32_t schedule[64];
    for (size_t i = 0; i < 16; i++)
        schedule[i] = __builtin_bswap32(uint32_at(block + 4 * i));
    for (size_t i = 16; i < 64; i++) {
        uint32_t early = schedule[i - 15], late = schedule[i - 2];
        schedule[i] = schedule[i - 16] + schedule[i - 7] +
                      (rotated(early, 7) ^ rotated(early, 18) ^ early >> 3) +
                      (rotated(late, 17) ^ rotated(late, 19) ^ late >> 10);
    }
    uint32_t *words = hash->words;
    uint32_t a = words[0], b = words[1], c = words[2], d = words[3];
    uint32_t e = words[4], f = words[5], g = words[6], h = words[7];
    for (size_t i = 0; i < 64; i++) {
        uint32_t one = h + (rotated(e, 6) ^ rotated(e, 11) ^ rotated(e, 25)) + ((e & f) ^ (~e & g)) +
                       ROUND_CONSTANTS[i] + schedule[i];
        uint32_t two = (rotated(a, 2) ^ rotated(a, 13) ^ rotated(a, 22)) +
                       ((a & b) ^ (a & c) ^ (b & c));
        h = g, g = f, f = e, e = d + one;
        d = c, c = b, b = a, a = one + two;
    }
    const uint32_t added[] = {a, b, c, d, e, f, g, h};
    for (size_t i = 0; i < 8; i++)
        words[i] += added[i];
}

static void (*add_block)(Hash *, const uint8_t *) = add_block_portably;

/* The SHA extensions of x86 take a fifth of the time, which saves 1 µs for each message of a rewind.
   A build with sanitizers doesn't use them, so that the tests cover both functions. */
#if defined(__x86_64__) && !defined(WITH_SANITIZERS)
#include <cpuid.h>
#include <immintrin.h>

__attribute__((target("sha,ssse3"))) static void add_block_on_x86(Hash *hash, const uint8_t *block)
{
    const __m128i big_endian = _mm_set_epi8(12, 13, 14, 15, 8, 9, 10, 11, 4, 5, 6, 7, 0, 1, 2, 3);
    /* The instructions keep the words a to h in two vectors, each with its last word first. */
    __m128i dcba = _mm_shuffle_epi32(_mm_loadu_si128((const void *)hash->words), 0x1B);
    __m128i hgfe = _mm_shuffle_epi32(_mm_loadu_si128((const void *)(hash->words + 4)), 0x1B);
    __m128i abef = _mm_unpackhi_epi64(hgfe, dcba), cdgh = _mm_unpacklo_epi64(hgfe, dcba);
    __m128i schedule[16];
    for (size_t i = 0; i < 16; i++) { /* four rounds at a time */
        if (i < 4) {
            __m128i words = _mm_loadu_si128((const void *)(block + 16 * i));
            schedule[i] = _mm_shuffle_epi8(words, big_endian);
        } else {
            __m128i early = _mm_sha256msg1_epu32(schedule[i - 4], schedule[i - 3]);
            __m128i middle = _mm_alignr_epi8(schedule[i - 1], schedule[i - 2], 4);
            schedule[i] = _mm_sha256msg2_epu32(_mm_add_epi32(early, middle), schedule[i - 1]);
        }
        __m128i constants = _mm_loadu_si128((const void *)(ROUND_CONSTANTS + 4 * i));
        __m128i added = _mm_add_epi32(schedule[i], constants);
        cdgh = _mm_sha256rnds2_epu32(cdgh, abef, added);
        abef = _mm_sha256rnds2_epu32(abef, cdgh, _mm_srli_si128(added, 8));
    }
    dcba = _mm_add_epi32(dcba, _mm_unpackhi_epi64(cdgh, abef));
    hgfe = _mm_add_epi32(hgfe, _mm_unpacklo_epi64(cdgh, abef));
    _mm_storeu_si128((void *)hash->words, _mm_shuffle_epi32(dcba, 0x1B));
    _mm_storeu_si128((void *)(hash->words + 4), _mm_shuffle_epi32(hgfe, 0x1B));
}

static void choose_add_block(void)
{
    unsigned a, b, c, d;
    if (__get_cpuid_count(7, 0, &a, &b, &c, &d) && b & bit_SHA)
        add_block = add_block_on_x86;
}
#else
static void choose_add_block(void) {}
#endif

/* Hashes the rest of a message of which `hash` has seen `seen` bytes, and writes the digest. */
static void finish_hash(Hash hash, size_t seen, Span rest, uint8_t *digest)
{
    uint64_t bits = 8 * (uint64_t)(seen + size_of(rest));
    for (; size_of(rest) >= BLOCK; rest.at += BLOCK)
        add_block(&hash, rest.at);
    uint8_t last[2 * BLOCK] = {0};
    size_t size = size_of(rest), padded = size + 9 > BLOCK ? 2 * BLOCK : BLOCK;
    memcpy(last, rest.at, size);
    last[size] = 0x80;
    for (size_t i = 1; i <= 8; i++, bits >>= 8)
        last[padded - i] = (uint8_t)bits;
    add_block(&hash, last);
    if (padded > BLOCK)
        add_block(&hash, last + BLOCK);
    for (size_t i = 0; i < DIGEST; i++)
        digest[i] = (uint8_t)(hash.words[i / 4] >> (24 - i % 4 * 8));
}

typedef struct {
    Span key;
    Hash inner, outer; /* cached after their first blocks, which depend only on the key */
} Hmac;

static Hash hash_of_key(Span key, uint8_t padding)
{
    Hash hash = EMPTY_HASH;
    uint8_t block[BLOCK];
    memset(block, padding, sizeof block);
    for (size_t i = 0; i < size_of(key); i++)
        block[i] ^= key.at[i];
    add_block(&hash, block);
    return hash;
}

/* `key` must have at most BLOCK bytes. Python hashes a longer key beforehand, as HMAC prescribes. */
static void compute_hmac(Hmac *hmac, Span key, Span text, uint8_t *digest)
{
    if (key.at != hmac->key.at)
        *hmac = (Hmac){key, hash_of_key(key, 0x36), hash_of_key(key, 0x5C)};
    finish_hash(hmac->inner, BLOCK, text, digest);
    finish_hash(hmac->outer, BLOCK, (Span){digest, digest + DIGEST}, digest);
}
