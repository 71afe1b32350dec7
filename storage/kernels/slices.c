/* `PageBuilder.add` of storage/reading/runs.py, for a part that is intact and fits into the page. */

#include "slices.h"

#define LABEL_BYTES 64 /* as in runs.py */

enum { COUNT, RAW_SIZE, STORED_SIZE, CODEC, CRC, HEAD_FIELDS };

static bool take_head(Span *rest, long long *head) {
    size_t fields;
    bool is_ok = take_array(rest, &fields);
    for (int at = 0; is_ok && at < HEAD_FIELDS; at++) is_ok = take_natural(rest, &head[at]);
    return is_ok;
}

/* `Filter.wants_any`: 1, 0, or -1 after a failure. It reads the array of types. */
static int is_wanted(const Scan *scan, PyObject *stream, Span *heads) {
    bool has_wanted = PySet_Size(scan->types) == 0, has_allowed = PySet_Size(scan->not_types) == 0;
    size_t count;
    if (!take_array(heads, &count)) return -1;
    for (Span text; count > 0; count--) {
        if (!take_text(heads, &text)) return -1;
        if (has_wanted && has_allowed) continue;
        PyObject *type = string_of(text);
        int wanted = type == NULL ? -1 : PySet_Contains(scan->types, type);
        int excluded = wanted < 0 ? -1 : PySet_Contains(scan->not_types, type);
        Py_XDECREF(type);
        if (excluded < 0) return -1;
        has_wanted |= wanted == 1;
        has_allowed |= excluded == 0;
    }
    if (!has_wanted || !has_allowed) return 0;
    Py_ssize_t prefixes = PyTuple_Size(scan->prefixes), found = prefixes == 0;
    for (Py_ssize_t at = 0; found == 0 && at < prefixes; at++) {
        found = PyUnicode_Tailmatch(stream, PyTuple_GetItem(scan->prefixes, at), 0, PY_SSIZE_T_MAX, -1);
    }
    return (int)found;
}

static bool is_intact(const Scan *scan, PyObject *stream, const Part *part) {
    if (scan->is_intact == Py_None) return true;
    PyObject *answer = PyObject_CallFunction(scan->is_intact, "OLL", stream, part->version, part->version + part->count - 1);
    bool is_true = answer == Py_True;
    Py_XDECREF(answer);
    return is_true;
}

/* The labels that follow so many chunk heads, and the `size` that they take of a page. */
static PyObject *labels_after(Span rest, size_t chunks, long long *size) {
    size_t count = 0;
    for (long long head[HEAD_FIELDS]; chunks > 0; chunks--) {
        if (!take_head(&rest, head)) return NULL;
    }
    if (rest.size > 0 && !take_array(&rest, &count)) return NULL;
    PyObject *labels = PyTuple_New((Py_ssize_t)count);
    for (Py_ssize_t at = 0; labels != NULL && at < (Py_ssize_t)count; at++) {
        Span label = {0};
        if (!take_text(&rest, &label) || !set_field(labels, at, string_of(label))) Py_CLEAR(labels);
        *size += (long long)label.size + LABEL_BYTES;
    }
    if (labels != NULL && count > 0) PyObject_GC_UnTrack(labels);
    return labels;
}

/* It takes over the reference to the tuple `item`, which is NULL after an error. */
static bool append(PyObject *list, PyObject *item) {
    if (item == NULL) return false;
    PyObject_GC_UnTrack(item);
    bool is_ok = PyList_Append(list, item) == 0;
    Py_DECREF(item);
    return is_ok;
}

/* A `Chunk`, if its checksum is right. */
static PyObject *chunk_of(const Scan *scan, const long long *head, Span stored) {
    PyObject *fields = scan->chunk.fields, *data = bytes_of(stored);
    const long long numbers[] = {head[COUNT], head[RAW_SIZE], head[CODEC]};
    bool is_ok = set_field(fields, 3, data) && has_checksum(scan->crc32, data, head[CRC]) && set_numbers(fields, 0, numbers, 3);
    return is_ok ? make_tuple(&scan->chunk, scan->chunk_class) : NULL;
}

/* Adds a `ChunkSlice` for the part's next chunk, and advances the part. The stream is already set. */
static bool add_slice(Scan *scan, Part *part, PyObject *labels, long long labels_size) {
    Progress *now = &scan->now;
    long long head[HEAD_FIELDS];
    Span stored;
    if (!take_head(&part->heads, head) || !take_bytes(&part->chunks, (size_t)head[STORED_SIZE], &stored)) return false;
    long long count = head[COUNT], size = head[RAW_SIZE] > head[STORED_SIZE] ? head[RAW_SIZE] : head[STORED_SIZE];
    if (size > now->bytes_left) return false;
    const long long numbers[] = {part->version, now->position, part->tag_number, now->timestamp, 0, count};
    now->position += count;
    now->events_left -= count;
    now->bytes_left -= size + labels_size;
    part->version += count;
    if (part->tag_number > 0) part->tag_number += count;
    PyObject *fields = scan->slice.fields;
    return set_numbers(fields, 1, numbers, 6) && set_field(fields, 7, chunk_of(scan, head, stored)) &&
           append(scan->slices, make_tuple(&scan->slice, scan->slice_class)) &&
           (labels_size == 0 || append(scan->labels, PyTuple_Pack(2, PyTuple_GetItem(fields, 2), labels)));
}

bool slices_add_part(Scan *scan, Part part) {
    if (part.stream.at[0] == '$') return false; /* notices and links to parked events have rules of their own */
    PyObject *stream = string_of(part.stream);
    int wanted = set_field(scan->slice.fields, 0, stream) ? is_wanted(scan, stream, &part.heads) : -1;
    if (wanted == 0) scan->now.position += part.count;
    if (wanted <= 0) return wanted == 0;
    size_t chunks;
    long long labels_size = 0;
    if (part.count > scan->now.events_left || !is_intact(scan, stream, &part) || !take_array(&part.heads, &chunks)) return false;
    PyObject *labels = labels_after(part.heads, chunks, &labels_size);
    bool is_ok = labels != NULL;
    for (; is_ok && chunks > 0; chunks--) is_ok = add_slice(scan, &part, labels, labels_size);
    Py_XDECREF(labels);
    return is_ok;
}
