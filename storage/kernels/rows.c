/* The index rows of parts, labels and marks, as `RowBuilder` in storage/rocksdb/batch.py derives them. */

#include "rows.h"

#define DIGEST_BYTES 16

/* A key, followed by its value. */
typedef struct {
    uint8_t bytes[192];
    size_t size, key_size;
    bool is_invalid; /* a name or a number did not fit */
} Row;

static void put(Row *row, Span bytes) {
    row->is_invalid |= bytes.size > sizeof row->bytes - row->size;
    if (row->is_invalid) return;
    memcpy(row->bytes + row->size, bytes.at, bytes.size);
    row->size += bytes.size;
}

static void put_number(Row *row, long long number, size_t width) {
    uint8_t bytes[8];
    for (size_t at = width; at-- > 0; number >>= 8) bytes[at] = (uint8_t)number;
    row->is_invalid |= number != 0;
    put(row, (Span){bytes, width});
}

static void begin_key(Row *row, const Rows *rows, Span name) {
    row->size = 0;
    row->is_invalid = false;
    put_number(row, rows->partition, 2);
    put(row, name);
}

static void end_key(Row *row) { row->key_size = row->size; }

static void put_place(Row *row, const Rows *rows, long long number) {
    put_number(row, rows->index, 8);
    put_number(row, number, 4);
}

/* Ends the key with the part's first version, tag number or position, and says where the log has the part. */
static void put_slice(Row *row, const Rows *rows, long long first) {
    put_number(row, first, 8);
    end_key(row);
    put_place(row, rows, rows->part);
    put_number(row, rows->count, 4);
}

static bool store(const Row *row, const Rows *rows, int index) {
    PyObject *key = row->is_invalid ? NULL : bytes_of((Span){row->bytes, row->key_size});
    PyObject *value = key == NULL ? NULL : bytes_of((Span){row->bytes + row->key_size, row->size - row->key_size});
    bool is_ok = value != NULL && PyDict_SetItem(PyTuple_GetItem(rows->indexes, index), key, value) == 0;
    Py_XDECREF(key);
    Py_XDECREF(value);
    return is_ok;
}

bool rows_add_part(const Rows *rows, Span stream, long long version, Span id) {
    Row row;
    if (version == 1) {
        begin_key(&row, rows, stream);
        end_key(&row);
        put_number(&row, rows->timestamp, 8);
        if (!store(&row, rows, STREAM_ROWS)) return false;
    }
    if (rows->tag_number > 0) {
        begin_key(&row, rows, rows->tag);
        put_number(&row, 0, 1);
        put_slice(&row, rows, rows->tag_number);
        if (!store(&row, rows, TAG_ROWS)) return false;
    }
    begin_key(&row, rows, stream);
    put_number(&row, 0, 1);
    put_slice(&row, rows, version);
    put_number(&row, rows->timestamp, 8);
    if (!store(&row, rows, SLICE_ROWS)) return false;

    begin_key(&row, rows, id);
    end_key(&row);
    put_place(&row, rows, rows->ordinal);
    return store(&row, rows, ID_ROWS);
}

static bool add_label_within(const Rows *rows, PyObject *label, Span tag, long long first) {
    PyObject *name = string_of(tag);
    PyObject *result = name == NULL ? NULL : PyObject_CallFunctionObjArgs(rows->digest, label, name, NULL);
    Span digest;
    Row row;
    bool is_ok = result != NULL && span_of(result, &digest) && digest.size == DIGEST_BYTES;
    if (is_ok) {
        begin_key(&row, rows, (Span){(const uint8_t *)"\xff", 1});
        put(&row, digest);
        put_slice(&row, rows, first);
        is_ok = store(&row, rows, TAG_ROWS);
    }
    Py_XDECREF(name);
    Py_XDECREF(result);
    return is_ok;
}

bool rows_add_label(const Rows *rows, Span label) {
    PyObject *text = string_of(label);
    bool is_ok = text != NULL && add_label_within(rows, text, (Span){label.at, 0}, rows->position) &&
                 (rows->tag_number == 0 || add_label_within(rows, text, rows->tag, rows->tag_number));
    Py_XDECREF(text);
    return is_ok;
}

bool rows_add_mark(const Rows *rows, Span name, long long position, long long generation) {
    Row row;
    begin_key(&row, rows, name);
    put_number(&row, 0, 1);
    put_place(&row, rows, rows->ordinal);
    end_key(&row);
    put_number(&row, position, 8);
    put_number(&row, generation, 8);
    return store(&row, rows, MARK_ROWS);
}
