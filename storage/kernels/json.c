/* Validates JSON text (RFC 8259) in one pass, without building a value.
 *
 * A zero byte is valid nowhere in JSON, so the one after the text stops every scalar loop. Only the vector
 * loads compare with the end. Each function returns the byte after what it has read, or NULL. */

#include "json.h"

#define VECTOR_BYTES 16
#define DEPTH_MAX 64

typedef const uint8_t *Cursor;

/* ordinary_bytes: how many of the next 16 bytes come before a quote, a backslash, a control character or a
 * byte that is not ASCII. As signed numbers, the last two kinds are those below a space. */

#if defined(ALLSOURCE_PORTABLE) || !defined(__GNUC__)
const char json_instructions[] = "portable";

#elif defined(__SSE2__)
#include <emmintrin.h>
#define HAS_VECTORS
const char json_instructions[] = "SSE2";

static inline int ordinary_bytes(Cursor at) {
    __m128i bytes = _mm_loadu_si128((const __m128i *)(const void *)at);
    __m128i special = _mm_or_si128(_mm_cmpeq_epi8(bytes, _mm_set1_epi8('"')),
                                   _mm_cmpeq_epi8(bytes, _mm_set1_epi8('\\')));
    special = _mm_or_si128(special, _mm_cmplt_epi8(bytes, _mm_set1_epi8(' ')));
    return __builtin_ctz((unsigned)_mm_movemask_epi8(special) | 1u << VECTOR_BYTES);
}

#elif defined(__ARM_NEON) && !defined(__ARM_BIG_ENDIAN)
#include <arm_neon.h>
#define HAS_VECTORS
const char json_instructions[] = "NEON";

static inline int ordinary_bytes(Cursor at) {
    uint8x16_t bytes = vld1q_u8(at);
    uint8x16_t special = vorrq_u8(vceqq_u8(bytes, vdupq_n_u8('"')), vceqq_u8(bytes, vdupq_n_u8('\\')));
    special = vorrq_u8(special, vcltq_s8(vreinterpretq_s8_u8(bytes), vdupq_n_s8(' ')));
    /* Narrowing leaves four bits of each byte. */
    uint64_t mask = vget_lane_u64(vreinterpret_u64_u8(vshrn_n_u16(vreinterpretq_u16_u8(special), 4)), 0);
    return mask ? __builtin_ctzll(mask) / 4 : VECTOR_BYTES;
}

#else
const char json_instructions[] = "portable";
#endif

static inline Cursor skip_ordinary(Cursor at, Cursor end) {
#ifdef HAS_VECTORS
    while (end - at >= VECTOR_BYTES) {
        int count = ordinary_bytes(at);
        if (count < VECTOR_BYTES) return at + count;
        at += VECTOR_BYTES; /* not `count`, for which the next load would wait */
    }
#else
    (void)end;
#endif
    while (*at >= ' ' && *at < 0x80 && *at != '"' && *at != '\\') at++;
    return at;
}

static inline bool is_between(uint8_t byte, int low, int high) { return byte >= low && byte <= high; }

static inline bool is_digit(uint8_t byte) { return is_between(byte, '0', '9'); }

/* One character of two to four bytes. The second byte's range excludes overlong forms, surrogates and
 * code points above U+10FFFF (RFC 3629, section 4). */
static Cursor skip_multibyte(Cursor at) {
    uint8_t lead = *at;
    if (!is_between(lead, 0xC2, 0xF4)) return NULL;
    int low = lead == 0xE0 ? 0xA0 : lead == 0xF0 ? 0x90 : 0x80;
    int high = lead == 0xED ? 0x9F : lead == 0xF4 ? 0x8F : 0xBF;
    if (!is_between(at[1], low, high)) return NULL;
    int size = lead < 0xE0 ? 2 : lead < 0xF0 ? 3 : 4;
    for (int next = 2; next < size; next++) {
        if (!is_between(at[next], 0x80, 0xBF)) return NULL;
    }
    return at + size;
}

/* The UTF-16 code unit of the escape `\uXXXX` at `at`, or -1. */
static long code_unit(Cursor at) {
    if (at[0] != '\\' || at[1] != 'u') return -1;
    long unit = 0;
    for (int next = 2; next < 6; next++) {
        uint8_t byte = at[next], letter = byte | 0x20;
        if (!is_digit(byte) && !is_between(letter, 'a', 'f')) return -1;
        unit = 16 * unit + (is_digit(byte) ? byte - '0' : letter - 'a' + 10);
    }
    return unit;
}

static Cursor skip_escape(Cursor at) {
    switch (at[1]) {
    case '"': case '\\': case '/': case 'b': case 'f': case 'n': case 'r': case 't':
        return at + 2;
    default:
        break;
    }
    long unit = code_unit(at);
    if (unit < 0 || (unit & 0xFC00) == 0xDC00) return NULL;
    if ((unit & 0xFC00) != 0xD800) return at + 6;
    unit = code_unit(at + 6);
    return unit >= 0 && (unit & 0xFC00) == 0xDC00 ? at + 12 : NULL;
}

/* The rest of a string, from a byte that is not ordinary. */
static Cursor skip_special(Cursor at, Cursor end) {
    while (*at != '"') {
        if ((at = *at == '\\' ? skip_escape(at) : skip_multibyte(at)) == NULL) return NULL;
        at = skip_ordinary(at, end);
    }
    return at + 1;
}

/* `at` is the opening quote. The function is small enough to be inlined. */
static inline Cursor skip_string(Cursor at, Cursor end) {
    at = skip_ordinary(at + 1, end);
    return *at == '"' ? at + 1 : skip_special(at, end);
}

static inline Cursor skip_digits(Cursor at) {
    if (!is_digit(*at)) return NULL;
    while (is_digit(*at)) at++;
    return at;
}

static inline Cursor skip_number(Cursor at) {
    at += *at == '-';
    at = *at == '0' ? at + 1 : skip_digits(at);
    if (at != NULL && *at == '.') at = skip_digits(at + 1);
    if (at != NULL && (*at | 0x20) == 'e') at = skip_digits(at + 1 + (at[1] == '+' || at[1] == '-'));
    return at;
}

static inline Cursor skip_word(Cursor at, const char *word) {
    for (; *word; at++, word++) {
        if (*at != (uint8_t)*word) return NULL;
    }
    return at;
}

static inline Cursor skip_scalar(Cursor at, Cursor end) {
    switch (*at) {
    case '"': return skip_string(at, end);
    case 't': return skip_word(at, "true");
    case 'f': return skip_word(at, "false");
    case 'n': return skip_word(at, "null");
    default: return skip_number(at);
    }
}

static inline Cursor skip_space(Cursor at) {
    while (*at <= ' ' && (*at == ' ' || *at == '\n' || *at == '\r' || *at == '\t')) at++;
    return at;
}

/* A key and its colon. */
static inline Cursor skip_key(Cursor at, Cursor end) {
    if (*at != '"' || (at = skip_string(at, end)) == NULL) return NULL;
    at = skip_space(at);
    return *at == ':' ? skip_space(at + 1) : NULL;
}

bool json_is_plain(const uint8_t *text, size_t size) {
    Cursor at = text, end = text + size;
    uint64_t objects = 0; /* a bit for each open container, the innermost lowest; 1 is an object */
    int depth = 0;
    for (;;) {
        /* An element begins, unless its container is empty. */
        at = skip_space(at);
        if ((objects & 1) && (at = skip_key(at, end)) == NULL) return false;
        if (*at == '{' || *at == '[') {
            bool is_object = *at == '{';
            at = skip_space(at + 1);
            if (*at != (is_object ? '}' : ']')) {
                if (++depth > DEPTH_MAX) return false;
                objects = objects << 1 | is_object;
                continue;
            }
            at++;
        } else if ((at = skip_scalar(at, end)) == NULL) {
            return false;
        }
        /* A value has ended. Containers close until a comma follows. */
        for (at = skip_space(at); depth > 0 && *at != ','; at = skip_space(at + 1)) {
            if (*at != (objects & 1 ? '}' : ']')) return false;
            objects >>= 1;
            depth--;
        }
        if (depth == 0) return at == end;
        at++;
    }
}
