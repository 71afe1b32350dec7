/* Reads untrusted bytes. Only `take_bytes` advances through them, and it checks the end. */

#ifndef ALLSOURCE_SPANS_H
#define ALLSOURCE_SPANS_H

#include <Python.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>

#define ID_BYTES 16
#define EVENTS_MAX 256           /* in a chunk */
#define CHUNK_RAW_MAX (64 << 10) /* of several events */

enum { FIXARRAY = 0x90, FIXSTR = 0xA0, BIN8 = 0xC4, BIN16, BIN32, UINT8 = 0xCC, UINT64 = 0xCF, STR8 = 0xD9, ARRAY16 = 0xDC };

typedef struct {
    const uint8_t *at;
    size_t size;
} Span;

/* -- arguments */

static inline bool span_of(PyObject *value, Span *span) {
    char *at;
    Py_ssize_t size;
    if (!PyBytes_CheckExact(value) || PyBytes_AsStringAndSize(value, &at, &size) < 0) return false;
    *span = (Span){(const uint8_t *)at, (size_t)size};
    return true;
}

/* The value of an int from 0 to `most`, or -1. */
static inline long long natural_of(PyObject *value, long long most) {
    int overflow;
    long long number = PyLong_CheckExact(value) ? PyLong_AsLongLongAndOverflow(value, &overflow) : -1;
    return number >= 0 && number <= most ? number : -1;
}

static inline PyObject *bytes_of(Span span) {
    return PyBytes_FromStringAndSize((const char *)span.at, (Py_ssize_t)span.size);
}

static inline PyObject *string_of(Span span) { return PyUnicode_DecodeUTF8((const char *)span.at, (Py_ssize_t)span.size, NULL); }

static inline bool has_checksum(PyObject *crc32, PyObject *data, long long expected) {
    PyObject *crc = PyObject_CallFunctionObjArgs(crc32, data, NULL);
    bool is_equal = crc != NULL && natural_of(crc, UINT32_MAX) == expected;
    Py_XDECREF(crc);
    return is_equal;
}

/* -- msgpack */

static inline bool take_bytes(Span *rest, size_t size, Span *taken) {
    if (size > rest->size) return false;
    *taken = (Span){rest->at, size};
    *rest = (Span){rest->at + size, rest->size - size};
    return true;
}

static inline bool take_number(Span *rest, size_t width, size_t *number) {
    Span bytes;
    if (!take_bytes(rest, width, &bytes)) return false;
    *number = 0;
    for (size_t at = 0; at < width; at++) *number = *number << 8 | bytes.at[at];
    return true;
}

static inline bool take_bin(Span *rest, Span *value) {
    size_t kind, size;
    return take_number(rest, 1, &kind) && kind >= BIN8 && kind <= BIN32 &&
           take_number(rest, (size_t)1 << (kind - BIN8), &size) && take_bytes(rest, size, value);
}

static inline bool take_text(Span *rest, Span *value) {
    size_t kind, size;
    if (!take_number(rest, 1, &kind)) return false;
    if (kind >= FIXSTR && kind < FIXSTR + 32) return take_bytes(rest, kind - FIXSTR, value);
    return kind == STR8 && take_number(rest, 1, &size) && take_bytes(rest, size, value);
}

static inline bool take_array(Span *rest, size_t *count) {
    size_t kind;
    if (!take_number(rest, 1, &kind)) return false;
    *count = kind - FIXARRAY;
    return (kind >= FIXARRAY && kind < FIXARRAY + 16) || (kind == ARRAY16 && take_number(rest, 2, count));
}

static inline bool take_natural(Span *rest, long long *number) {
    Span bytes;
    size_t kind;
    if (!take_number(rest, 1, &kind)) return false;
    *number = (long long)kind;
    if (kind < 0x80) return true;
    if (kind < UINT8 || kind > UINT64 || !take_bytes(rest, (size_t)1 << (kind - UINT8), &bytes)) return false;
    uint64_t value = 0;
    for (size_t at = 0; at < bytes.size; at++) value = value << 8 | bytes.at[at];
    if (value > INT64_MAX - EVENTS_MAX) return false;
    *number = (long long)value;
    return true;
}

#endif
