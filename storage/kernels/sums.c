#include "sums.h"

#define POLYNOMIAL 0xEDB88320u /* of CRC-32, with the bits reversed */

void sums_prepare(Remainders *remainders) {
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t rest = byte;
        for (int zeros = 0; zeros < 8; zeros++) {
            for (int bit = 0; bit < 8; bit++) rest = (rest >> 1) ^ (rest & 1 ? POLYNOMIAL : 0);
            remainders->of[zeros][byte] = rest;
        }
    }
}

/* The remainder of four bytes that are combined with `crc`, and followed by so many zero bytes. */
static inline uint32_t of_four(const Remainders *remainders, const uint8_t *at, uint32_t crc, int zeros) {
    return remainders->of[zeros + 3][at[0] ^ (uint8_t)crc] ^ remainders->of[zeros + 2][at[1] ^ (uint8_t)(crc >> 8)] ^
           remainders->of[zeros + 1][at[2] ^ (uint8_t)(crc >> 16)] ^ remainders->of[zeros][at[3] ^ (crc >> 24)];
}

static uint32_t crc_of(Span bytes, const Remainders *remainders) {
    uint32_t crc = UINT32_MAX;
    const uint8_t *at = bytes.at, *end = at + bytes.size;
    for (; end - at >= 8; at += 8) crc = of_four(remainders, at, crc, 4) ^ of_four(remainders, at + 4, 0, 0);
    for (; end - at >= 4; at += 4) crc = of_four(remainders, at, crc, 0);
    for (; at < end; at++) crc = (crc >> 8) ^ remainders->of[0][*at ^ (uint8_t)crc];
    return ~crc;
}

PyObject *sums_of_rows(PyObject *const *arguments, const Remainders *remainders) {
    PyObject *keys = arguments[0], *values = arguments[1];
    if (!PyTuple_CheckExact(keys) || !PyTuple_CheckExact(values)) return NULL;
    Py_ssize_t count = PyTuple_Size(keys);
    if (count != PyTuple_Size(values)) return NULL;
    uint64_t sum = 0;
    for (Py_ssize_t at = 0; at < count; at++) {
        Span key, value;
        if (!span_of(PyTuple_GetItem(keys, at), &key) || !span_of(PyTuple_GetItem(values, at), &value)) return NULL;
        sum += (uint64_t)crc_of(key, remainders) * crc_of(value, remainders);
    }
    return PyLong_FromUnsignedLongLong(sum);
}
