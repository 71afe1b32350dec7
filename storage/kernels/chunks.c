/* Packs and reads chunks: msgpack arrays of [id: bin 16, type: str, data: bin, metadata: bin, 0 | 1].
 *
 * Chunks and pages are untrusted. */

#include "chunks.h"

#include "spans.h"
#include "tuples.h"

#define FIELDS 5 /* of a packed event */
#define GOLDEN_RATIO UINT64_C(0x9E3779B97F4A7C15) /* the multiplier of Fibonacci hashing */

typedef struct {
    Span id, type, data, metadata;
    long encoding;
} Packed;

/* -- packing */

static uint8_t *put_number(uint8_t *out, size_t number, int width) {
    while (width--) *out++ = (uint8_t)(number >> 8 * width);
    return out;
}

static uint8_t *put_bytes(uint8_t *out, Span span) { return (uint8_t *)memcpy(out, span.at, span.size) + span.size; }

static int width_of(size_t size) { return size < 1 << 8 ? 1 : size < 1 << 16 ? 2 : 4; }

static size_t bin_size(Span span) { return 1 + (size_t)width_of(span.size) + span.size; }

static inline uint8_t *put_bin(uint8_t *out, Span span) {
    int width = width_of(span.size);
    *out = (uint8_t)(BIN8 + width / 2);
    return put_bytes(put_number(out + 1, span.size, width), span);
}

static size_t packed_size(const Packed *event) {
    size_t type = (event->type.size < 32 ? 1 : 2) + event->type.size;
    return 1 + bin_size(event->id) + type + bin_size(event->data) + bin_size(event->metadata) + 1;
}

static uint8_t *put_event(uint8_t *out, const Packed *event) {
    *out = FIXARRAY + FIELDS;
    out = put_bin(out + 1, (Span){event->id.at, ID_BYTES}); /* a constant size needs no call of memcpy */
    if (event->type.size < 32) {
        *out++ = (uint8_t)(FIXSTR + event->type.size);
    } else {
        *out++ = STR8;
        *out++ = (uint8_t)event->type.size;
    }
    out = put_bin(put_bin(put_bytes(out, event->type), event->data), event->metadata);
    *out = (uint8_t)event->encoding;
    return out + 1;
}

static bool type_of(PyObject *value, Span *type) {
    Py_ssize_t size;
    if (!PyUnicode_CheckExact(value)) return false;
    if ((type->at = (const uint8_t *)PyUnicode_AsUTF8AndSize(value, &size)) == NULL) {
        PyErr_Clear();
        return false;
    }
    type->size = (size_t)size;
    return size < 1 << 8;
}

/* The row that was read last, and those of its objects that the next row usually shares. */
typedef struct {
    Packed event;
    PyObject *metadata, *encoding;
} Row;

/* Reads a row of the four columns after the ids. The spans stay valid while the columns exist. */
static bool read_row(PyObject *const *columns, Py_ssize_t number, Row *row) {
    Packed *event = &row->event;
    PyObject *metadata = PyTuple_GetItem(columns[2], number), *encoding = PyTuple_GetItem(columns[3], number);
    if (metadata != row->metadata && !span_of(metadata, &event->metadata)) return false;
    if (encoding != row->encoding && (event->encoding = (long)natural_of(encoding, 1)) < 0) return false;
    row->metadata = metadata;
    row->encoding = encoding;
    return type_of(PyTuple_GetItem(columns[0], number), &event->type) &&
           span_of(PyTuple_GetItem(columns[1], number), &event->data) &&
           (uint64_t)event->data.size + event->metadata.size <= INT32_MAX;
}

PyObject *chunks_pack_columns(PyObject *const *arguments) {
    Span ids;
    Py_ssize_t start = (Py_ssize_t)natural_of(arguments[5], INT32_MAX), end = (Py_ssize_t)natural_of(arguments[6], INT32_MAX);
    if (start < 0 || end < start || end - start > EVENTS_MAX) return NULL;
    if (!span_of(arguments[0], &ids) || ids.size / ID_BYTES < (size_t)end) return NULL;
    for (int column = 1; column < FIELDS; column++) {
        if (!PyTuple_CheckExact(arguments[column]) || PyTuple_Size(arguments[column]) < end) return NULL;
    }
    Packed events[EVENTS_MAX];
    Row last = {.metadata = NULL, .encoding = NULL};
    Py_ssize_t count = end - start;
    uint64_t size = count < 16 ? 1 : 3;
    for (Py_ssize_t row = 0; row < count; row++) {
        if (!read_row(arguments + 1, start + row, &last)) return NULL;
        events[row] = last.event;
        events[row].id = (Span){ids.at + ID_BYTES * (start + row), ID_BYTES};
        size += packed_size(&events[row]);
    }
    PyObject *chunk = size > INT32_MAX ? NULL : PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (chunk == NULL) return NULL;
    uint8_t *out = (uint8_t *)PyBytes_AsString(chunk);
    *out++ = (uint8_t)(count < 16 ? FIXARRAY + count : ARRAY16);
    if (count >= 16) out = put_number(out, (size_t)count, 2);
    for (Py_ssize_t row = 0; row < count; row++) out = put_event(out, &events[row]);
    return chunk;
}

/* A column repeats a few objects, so a cache of their addresses saves most lookups in the dictionary. */
PyObject *chunks_distinct_strings(PyObject *const *arguments) {
    enum { CACHE_BITS = 8 };
    if (!PyTuple_CheckExact(arguments[0])) return NULL;
    PyObject *cache[1 << CACHE_BITS] = {NULL}, *found = PyDict_New();
    bool is_ok = found != NULL;
    for (Py_ssize_t row = 0, count = PyTuple_Size(arguments[0]); is_ok && row < count; row++) {
        PyObject *value = PyTuple_GetItem(arguments[0], row);
        PyObject **slot = &cache[(uintptr_t)value * GOLDEN_RATIO >> (64 - CACHE_BITS)];
        is_ok = *slot == value || (PyUnicode_CheckExact(value) && PyDict_SetItem(found, value, Py_None) == 0);
        *slot = value;
    }
    PyObject *distinct = is_ok ? PySequence_Tuple(found) : NULL;
    Py_XDECREF(found);
    return distinct;
}

/* -- reading */

static inline bool take_event(Span *rest, Packed *event) {
    size_t kind, encoding;
    if (!(take_number(rest, 1, &kind) && kind == FIXARRAY + FIELDS && take_bin(rest, &event->id) &&
          event->id.size == ID_BYTES && take_text(rest, &event->type) && take_bin(rest, &event->data) &&
          take_bin(rest, &event->metadata) && take_number(rest, 1, &encoding) && encoding <= 1)) {
        return false;
    }
    event->encoding = (long)encoding;
    return true;
}

/* A chunk's events and their distinct types. */
typedef struct {
    Py_ssize_t count, type_count;
    Packed events[EVENTS_MAX];
    uint8_t type_of[EVENTS_MAX];    /* for each event, the index of its type */
    uint8_t first_with[EVENTS_MAX]; /* for each type, the first event that has it */
    PyObject *types;                /* a tuple */
} Chunk;

static void index_type(Chunk *chunk, Py_ssize_t row) {
    Span type = chunk->events[row].type;
    Py_ssize_t index = 0;
    for (; index < chunk->type_count; index++) {
        Span known = chunk->events[chunk->first_with[index]].type;
        if (known.size == type.size && memcmp(known.at, type.at, type.size) == 0) break;
    }
    if (index == chunk->type_count) chunk->first_with[chunk->type_count++] = (uint8_t)row;
    chunk->type_of[row] = (uint8_t)index;
}

static bool decode_types(Chunk *chunk) {
    if ((chunk->types = PyTuple_New(chunk->type_count)) == NULL) return false;
    for (Py_ssize_t index = 0; index < chunk->type_count; index++) {
        Span type = chunk->events[chunk->first_with[index]].type;
        PyObject *text = PyUnicode_DecodeUTF8((const char *)type.at, (Py_ssize_t)type.size, NULL);
        if (text == NULL || PyTuple_SetItem(chunk->types, index, text) < 0) {
            PyErr_Clear(); /* the twin raises it again */
            Py_DECREF(chunk->types);
            return false;
        }
    }
    return true;
}

/* On success, the caller owns `chunk->types`. */
static bool read_chunk(PyObject *raw, PyObject *declared, Chunk *chunk) {
    Span rest;
    size_t count;
    if (!span_of(raw, &rest) || !take_array(&rest, &count)) return false;
    if (count == 0 || (long long)count != natural_of(declared, EVENTS_MAX)) return false;
    chunk->count = (Py_ssize_t)count;
    chunk->type_count = 0;
    for (Py_ssize_t row = 0; row < chunk->count; row++) {
        if (!take_event(&rest, &chunk->events[row])) return false;
        index_type(chunk, row);
    }
    return rest.size == 0 && decode_types(chunk);
}

PyObject *chunks_summarize(PyObject *const *arguments) {
    Chunk chunk;
    if (!read_chunk(arguments[0], arguments[1], &chunk)) return NULL;
    char ids[EVENTS_MAX * ID_BYTES];
    size_t largest = 0;
    for (Py_ssize_t row = 0; row < chunk.count; row++) {
        const Packed *event = &chunk.events[row];
        memcpy(ids + ID_BYTES * row, event->id.at, ID_BYTES);
        if (event->data.size + event->metadata.size > largest) largest = event->data.size + event->metadata.size;
    }
    PyObject *joined = PyBytes_FromStringAndSize(ids, ID_BYTES * chunk.count);
    return Py_BuildValue("NNn", joined, chunk.types, (Py_ssize_t)largest);
}

/* -- events */

enum { STREAM, VERSION, PARTITION, POSITION, TIMESTAMP, ID, TYPE, DATA, METADATA, ENCODING, TAG_NUMBER, EVENT_FIELDS };

typedef struct {
    long long version, position, tag_number;
} Numbers;

static bool numbers_of(PyObject *first, Numbers *numbers) {
    const long long most = INT64_MAX - EVENTS_MAX;
    if (!PyTuple_CheckExact(first) || PyTuple_Size(first) != TIMESTAMP + 2) return false;
    numbers->version = natural_of(PyTuple_GetItem(first, VERSION), most);
    numbers->position = natural_of(PyTuple_GetItem(first, POSITION), most);
    numbers->tag_number = natural_of(PyTuple_GetItem(first, TIMESTAMP + 1), most);
    return numbers->version >= 0 && numbers->position >= 0 && numbers->tag_number >= 0 &&
           PyUnicode_CheckExact(PyTuple_GetItem(first, STREAM)) &&
           PyLong_CheckExact(PyTuple_GetItem(first, PARTITION)) && PyLong_CheckExact(PyTuple_GetItem(first, TIMESTAMP));
}

static bool set_own_fields(PyObject *fields, const Packed *event, Py_ssize_t row, Numbers first) {
    return set_field(fields, VERSION, PyLong_FromLongLong(first.version + row)) &&
           set_field(fields, POSITION, PyLong_FromLongLong(first.position + row)) &&
           set_field(fields, ID, bytes_of(event->id)) && set_field(fields, DATA, bytes_of(event->data)) &&
           set_field(fields, METADATA, bytes_of(event->metadata)) &&
           set_field(fields, ENCODING, PyLong_FromLong(event->encoding)) &&
           set_field(fields, TAG_NUMBER, PyLong_FromLongLong(first.tag_number ? first.tag_number + row : 0));
}

/* Like `set_field`, for a new list. */
static inline bool set_item(PyObject *list, Py_ssize_t at, PyObject *value) {
    return value != NULL && PyList_SetItem(list, at, value) == 0;
}

static bool fill_events(PyObject *events, PyObject *kind, PyObject *first, const Chunk *chunk, Py_ssize_t skip,
                        Numbers numbers) {
    Maker maker;
    bool is_ok = begin_making(&maker, EVENT_FIELDS);
    for (int field = STREAM; is_ok && field <= TIMESTAMP; field++) {
        is_ok = set_field(maker.fields, field, Py_NewRef(PyTuple_GetItem(first, field)));
    }
    for (Py_ssize_t at = 0, count = PyList_Size(events); is_ok && at < count; at++) {
        Py_ssize_t row = skip + at;
        is_ok = set_field(maker.fields, TYPE, Py_NewRef(PyTuple_GetItem(chunk->types, chunk->type_of[row]))) &&
                set_own_fields(maker.fields, &chunk->events[row], row, numbers) && set_item(events, at, make_tuple(&maker, kind));
    }
    Py_XDECREF(maker.arguments);
    return is_ok;
}

PyObject *chunks_events_of(PyObject *const *arguments) {
    PyObject *kind = arguments[0], *first = arguments[5];
    long long skip = natural_of(arguments[3], EVENTS_MAX), take = natural_of(arguments[4], INT64_MAX);
    Numbers numbers;
    Chunk chunk;
    if (skip < 0 || take < 0 || !numbers_of(first, &numbers) || !is_tuple_subclass(kind)) return NULL;
    if (!read_chunk(arguments[1], arguments[2], &chunk)) return NULL;
    long long left = skip < chunk.count ? chunk.count - skip : 0;
    PyObject *events = PyList_New((Py_ssize_t)(take < left ? take : left));
    if (events != NULL && !fill_events(events, kind, first, &chunk, (Py_ssize_t)skip, numbers)) Py_CLEAR(events);
    Py_DECREF(chunk.types);
    return events;
}

/* -- pages: arrays of [stream, version, position, tag number, timestamp, skip, take, [count, size, codec, chunk]] */

typedef struct {
    Span stream, chunk;
    Numbers first;
    long long timestamp, skip, take, count, size, codec;
} Slice;

static inline bool is_within_chunk(const Slice *slice) {
    return slice->count <= EVENTS_MAX && slice->take >= 1 && slice->take <= slice->count &&
           slice->skip <= slice->count - slice->take;
}

static inline bool take_slice(Span *rest, Slice *slice) {
    size_t fields, chunk_fields;
    return take_array(rest, &fields) && fields == 8 && take_text(rest, &slice->stream) &&
           take_natural(rest, &slice->first.version) && take_natural(rest, &slice->first.position) &&
           take_natural(rest, &slice->first.tag_number) && take_natural(rest, &slice->timestamp) &&
           take_natural(rest, &slice->skip) && take_natural(rest, &slice->take) && take_array(rest, &chunk_fields) &&
           chunk_fields == 4 && take_natural(rest, &slice->count) && take_natural(rest, &slice->size) &&
           take_natural(rest, &slice->codec) && take_bin(rest, &slice->chunk) && is_within_chunk(slice);
}

/* A `ChunkSlice`. The two makers and classes are its own and those of its chunk. */
static PyObject *make_slice(const Slice *slice, const Maker *makers, PyObject *const *classes) {
    const Numbers *first = &slice->first;
    const long long own[] = {first->version, first->position, first->tag_number, slice->timestamp, slice->skip, slice->take};
    const long long of_chunk[] = {slice->count, slice->size, slice->codec};
    bool is_ok = set_numbers(makers[1].fields, 0, of_chunk, 3) && set_field(makers[1].fields, 3, bytes_of(slice->chunk)) &&
                 set_field(makers[0].fields, 0, string_of(slice->stream)) && set_numbers(makers[0].fields, 1, own, 6) &&
                 set_field(makers[0].fields, 7, make_tuple(&makers[1], classes[1]));
    return is_ok ? make_tuple(&makers[0], classes[0]) : NULL;
}

PyObject *chunks_decode_slices(PyObject *const *arguments) {
    Py_buffer packed;
    if (!is_tuple_subclass(arguments[1]) || !is_tuple_subclass(arguments[2])) return NULL;
    if (PyObject_GetBuffer(arguments[0], &packed, PyBUF_SIMPLE) < 0) return NULL;
    Span rest = {packed.buf, (size_t)packed.len};
    Maker makers[2] = {0};
    PyObject *slices = NULL;
    size_t count = 0;
    bool is_ok = take_array(&rest, &count) && begin_making(&makers[0], 8) && begin_making(&makers[1], 4) &&
                 (slices = PyTuple_New((Py_ssize_t)count)) != NULL;
    if (is_ok && count > 0) PyObject_GC_UnTrack(slices);
    for (Py_ssize_t at = 0; is_ok && at < (Py_ssize_t)count; at++) {
        Slice slice;
        is_ok = take_slice(&rest, &slice) && set_field(slices, at, make_slice(&slice, makers, arguments + 1));
    }
    if (!is_ok || rest.size > 0) Py_CLEAR(slices);
    Py_XDECREF(makers[0].arguments);
    Py_XDECREF(makers[1].arguments);
    PyBuffer_Release(&packed);
    if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) PyErr_Clear(); /* the twin raises it again */
    return slices;
}

static inline bool number_at(PyObject *tuple, int at, long long *number) {
    return (*number = natural_of(PyTuple_GetItem(tuple, at), INT64_MAX - EVENTS_MAX)) >= 0;
}

/* Reads a `ChunkSlice`, except for its stream. */
static bool slice_of(PyObject *piece, Slice *slice) {
    PyObject *chunk = PyTuple_GetItem(piece, 7);
    return PyUnicode_CheckExact(PyTuple_GetItem(piece, 0)) && number_at(piece, 1, &slice->first.version) &&
           number_at(piece, 2, &slice->first.position) && number_at(piece, 3, &slice->first.tag_number) &&
           number_at(piece, 4, &slice->timestamp) && number_at(piece, 5, &slice->skip) && number_at(piece, 6, &slice->take) &&
           is_tuple_of(chunk, 4) && number_at(chunk, 0, &slice->count) && number_at(chunk, 2, &slice->codec) &&
           span_of(PyTuple_GetItem(chunk, 3), &slice->chunk) && is_within_chunk(slice);
}

enum { TEXT_BITS = 6 };

typedef struct {
    Maker maker;
    PyObject *kind, *labelled_kind; /* NULL if the page yields the fields of packed events, and no events */
    PyObject *labels, *attribute;   /* a dict by position and the name `_labels`, or NULL without labels */
    PyObject *items;
    Py_ssize_t made;
    bool is_forward;
    bool keeps_error;                /* Python code has raised it, perhaps in a signal handler */
    PyObject *texts[1 << TEXT_BITS]; /* a cache, because a page repeats a few types and streams */
} Page;

/* A borrowed string, which is valid until the next call. */
static inline PyObject *cached_text(Page *page, Span text) {
    uint64_t key = text.size;
    if (text.size > 0) key = ((key << 8 | text.at[0]) << 8 | text.at[text.size / 2]) << 8 | text.at[text.size - 1];
    PyObject **slot = &page->texts[key * GOLDEN_RATIO >> (64 - TEXT_BITS)];
    Span known;
    if (*slot == NULL || !type_of(*slot, &known) || known.size != text.size || memcmp(known.at, text.at, text.size) != 0) {
        Py_XDECREF(*slot);
        *slot = string_of(text);
    }
    return *slot;
}

/* As `Event.with_labels`. `labels` is NULL if there are none. */
static inline PyObject *make_event(const Page *page, const Packed *event, PyObject *labels) {
    bool is_erased = event->encoding == 0 && event->data.size == 0 && event->metadata.size == 0;
    if (labels == NULL || is_erased) return make_tuple(&page->maker, page->kind);
    PyObject *made = make_tuple(&page->maker, page->labelled_kind);
    if (made != NULL && PyObject_SetAttr(made, page->attribute, labels) < 0) Py_CLEAR(made);
    return made;
}

static inline bool add_fields(PyObject *items, Py_ssize_t at, const Packed *event, PyObject *type) {
    return set_item(items, at, bytes_of(event->id)) && set_item(items, at + 1, Py_NewRef(type)) &&
           set_item(items, at + 2, bytes_of(event->data)) && set_item(items, at + 3, bytes_of(event->metadata)) &&
           set_item(items, at + 4, PyLong_FromLong(event->encoding));
}

/* Sets what the events of a slice share. `labels` becomes a borrowed tuple, if they have any. */
static bool begin_slice(Page *page, const Slice *slice, PyObject *stream, PyObject **labels) {
    PyObject *fields = page->maker.fields;
    if (!set_field(fields, STREAM, Py_XNewRef(stream)) || !set_field(fields, TIMESTAMP, PyLong_FromLongLong(slice->timestamp))) {
        return false;
    }
    if (page->labels == NULL) return true;
    PyObject *position = PyLong_FromLongLong(slice->first.position);
    PyObject *found = position == NULL ? NULL : PyDict_GetItemWithError(page->labels, position);
    Py_XDECREF(position);
    if (found == NULL) return !PyErr_Occurred();
    if (!PyTuple_CheckExact(found)) return false;
    if (PyTuple_Size(found) > 0) *labels = found;
    return true;
}

static bool add_events(Page *page, const Slice *slice, PyObject *stream) {
    PyObject *fields = page->maker.fields, *labels = NULL, *type;
    Span rest = slice->chunk;
    size_t count;
    if (page->kind != NULL && !begin_slice(page, slice, stream, &labels)) return false;
    if (!take_array(&rest, &count) || (long long)count != slice->count) return false;
    Py_ssize_t skip = (Py_ssize_t)slice->skip, take = (Py_ssize_t)slice->take;
    for (Py_ssize_t row = 0; row < (Py_ssize_t)count; row++) {
        Packed event;
        if (!take_event(&rest, &event) || (type = cached_text(page, event.type)) == NULL) return false;
        if (row < skip || row >= skip + take) continue;
        Py_ssize_t at = page->made + (page->is_forward ? row - skip : skip + take - 1 - row);
        if (page->kind == NULL) {
            if (!add_fields(page->items, FIELDS * at, &event, type)) return false;
        } else if (!set_field(fields, TYPE, Py_NewRef(type)) || !set_own_fields(fields, &event, row, slice->first) ||
                   !set_item(page->items, at, make_event(page, &event, labels))) {
            return false;
        }
    }
    page->made += take;
    return rest.size == 0;
}

/* Reads the arguments that follow the slices: the partition, the direction, the labels and the two classes. */
static bool begin_page(Page *page, PyObject *const *arguments) {
    PyObject *partition = arguments[1], *forward = arguments[2], *labels = arguments[3], *kinds = arguments[4];
    if (!PyLong_CheckExact(partition) || !PyBool_Check(forward) || !PyTuple_CheckExact(labels) || !is_tuple_of(kinds, 2)) return false;
    page->is_forward = forward == Py_True;
    page->kind = PyTuple_GetItem(kinds, 0);
    page->labelled_kind = PyTuple_GetItem(kinds, 1);
    return is_tuple_subclass(page->kind) && is_tuple_subclass(page->labelled_kind) && begin_making(&page->maker, EVENT_FIELDS) &&
           set_field(page->maker.fields, PARTITION, Py_NewRef(partition)) &&
           (PyTuple_Size(labels) == 0 ||
            ((page->labels = PyDict_New()) != NULL && PyDict_MergeFromSeq2(page->labels, labels, 1) == 0 &&
             (page->attribute = PyUnicode_InternFromString("_labels")) != NULL));
}

/* Releases the page, and returns its items if `is_ok`. */
static PyObject *end_page(Page *page, bool is_ok) {
    for (int at = 0; at < 1 << TEXT_BITS; at++) Py_XDECREF(page->texts[at]);
    Py_XDECREF(page->maker.arguments);
    Py_XDECREF(page->labels);
    Py_XDECREF(page->attribute);
    if (is_ok) return page->items;
    Py_XDECREF(page->items);
    if (page->keeps_error) return NULL;
    if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_Exception)) PyErr_Clear(); /* the twin raises it again */
    return NULL;
}

/* Checks the slices, and counts their events. The count is -1 if a chunk is compressed. */
static bool count_events(Span rest, size_t slices, Py_ssize_t *events) {
    bool is_plain = true;
    uint8_t name_bits = 0;
    for (*events = 0; slices > 0; slices--) {
        Slice slice;
        if (!take_slice(&rest, &slice)) return false;
        for (size_t at = 0; at < slice.stream.size; at++) name_bits |= slice.stream.at[at];
        is_plain &= slice.codec == 0;
        *events += (Py_ssize_t)slice.take;
    }
    if (!is_plain) *events = -1;
    return rest.size == 0 && (is_plain || name_bits < 0x80); /* only `cached_text` checks the UTF-8 of names */
}

PyObject *chunks_page_events(PyObject *const *arguments) {
    Span rest;
    size_t slices;
    Py_ssize_t count;
    if (!span_of(arguments[0], &rest) || !take_array(&rest, &slices) || !count_events(rest, slices, &count)) return NULL;
    if (count < 0) return Py_NewRef(Py_None);
    Page page = {0};
    bool is_ok = begin_page(&page, arguments) && (page.items = PyList_New(count)) != NULL;
    for (Slice slice; is_ok && slices > 0; slices--) {
        is_ok = take_slice(&rest, &slice) && add_events(&page, &slice, cached_text(&page, slice.stream));
    }
    return end_page(&page, is_ok);
}

/* Fills the page from a tuple of `ChunkSlice`. Each event becomes `width` items. */
static bool add_slices(Page *page, PyObject *slices, PyObject *uncompressed, Py_ssize_t width) {
    if (!PyTuple_Check(slices) || PyTuple_Size(slices) > PY_SSIZE_T_MAX / (FIELDS * EVENTS_MAX)) return false;
    Py_ssize_t count = PyTuple_Size(slices), events = 0;
    for (Py_ssize_t at = 0; at < count; at++) {
        PyObject *piece = PyTuple_GetItem(slices, at);
        long long take = is_tuple_of(piece, 8) ? natural_of(PyTuple_GetItem(piece, 6), EVENTS_MAX) : -1;
        if (take < 0) return false;
        events += (Py_ssize_t)take;
    }
    bool is_ok = (page->items = PyList_New(width * events)) != NULL;
    for (Py_ssize_t at = 0; is_ok && at < count; at++) {
        PyObject *piece = PyTuple_GetItem(slices, at), *raw = NULL;
        Slice slice;
        if (!slice_of(piece, &slice)) return false;
        if (slice.codec != 0) {
            raw = PyObject_CallFunctionObjArgs(uncompressed, PyTuple_GetItem(piece, 7), NULL);
            page->keeps_error = raw == NULL;
            is_ok = raw != NULL && span_of(raw, &slice.chunk);
        }
        is_ok = is_ok && add_events(page, &slice, PyTuple_GetItem(piece, 0));
        Py_XDECREF(raw);
    }
    return is_ok;
}

PyObject *chunks_slice_events(PyObject *const *arguments) {
    Page page = {0};
    return end_page(&page, begin_page(&page, arguments) && add_slices(&page, arguments[0], arguments[5], 1));
}

PyObject *chunks_slice_fields(PyObject *const *arguments) {
    Page page = {.is_forward = true};
    return end_page(&page, add_slices(&page, arguments[0], arguments[1], FIELDS));
}

PyObject *chunks_check_slices(PyObject *const *arguments) {
    PyObject *slices = arguments[0];
    long long bytes_left = natural_of(arguments[1], INT64_MAX);
    if (bytes_left < 0 || !PyTuple_Check(slices)) return NULL;
    for (Py_ssize_t at = 0, count = PyTuple_Size(slices); at < count; at++) {
        PyObject *piece = PyTuple_GetItem(slices, at), *chunk = is_tuple_of(piece, 8) ? PyTuple_GetItem(piece, 7) : Py_None;
        Slice slice;
        if (!(is_tuple_of(chunk, 4) && number_at(piece, 5, &slice.skip) && number_at(piece, 6, &slice.take) &&
              number_at(chunk, 0, &slice.count) && number_at(chunk, 1, &slice.size) && number_at(chunk, 2, &slice.codec) &&
              is_within_chunk(&slice) && slice.codec <= 1 && slice.size <= CHUNK_RAW_MAX && slice.size <= bytes_left)) {
            return NULL;
        }
        bytes_left -= slice.size;
    }
    return Py_NewRef(Py_None);
}

/* -- ids */

PyObject *chunks_derive_ids(PyObject *const *arguments) {
    enum { SHARED_BYTES = 7, DIGEST_BYTES = 8, VARIANT_AT = 8, BLOCK_IDS = 256 };
    Span first, digests;
    long long count = natural_of(arguments[2], INT32_MAX / ID_BYTES);
    if (count < 1 || !span_of(arguments[0], &first) || first.size != ID_BYTES) return NULL;
    if (!span_of(arguments[1], &digests) || digests.size / DIGEST_BYTES <= (size_t)(count - 1) / BLOCK_IDS) return NULL;
    PyObject *joined = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)count * ID_BYTES);
    if (joined == NULL) return NULL;
    uint8_t *ids = (uint8_t *)PyBytes_AsString(joined);
    memcpy(ids, first.at, ID_BYTES);
    for (size_t row = 1; row < (size_t)count; row++) {
        uint8_t *id = ids + ID_BYTES * row;
        memcpy(id, first.at, SHARED_BYTES);
        memcpy(id + SHARED_BYTES, digests.at + row / BLOCK_IDS * DIGEST_BYTES, DIGEST_BYTES);
        id[VARIANT_AT] = (uint8_t)((id[VARIANT_AT] & 0x3F) | 0x80);
        id[ID_BYTES - 1] = (uint8_t)row;
    }
    return joined;
}

/* A universal hash of the four words, mixed so that consecutive ids do not fill consecutive slots. */
static inline uint32_t hash_of(const uint8_t *id, const HashKey *key) {
    uint32_t words[4];
    memcpy(words, id, ID_BYTES);
    uint64_t hash = key->factors[4];
    for (int at = 0; at < 4; at++) hash += key->factors[at] * words[at];
    return (uint32_t)((hash ^ hash >> 32) * GOLDEN_RATIO >> 32);
}

PyObject *chunks_all_distinct(PyObject *const *arguments, const HashKey *key) {
    Span ids;
    if (!span_of(arguments[0], &ids) || ids.size % ID_BYTES || ids.size > INT32_MAX) return NULL;
    uint32_t count = (uint32_t)(ids.size / ID_BYTES), slot_count = 8;
    while (slot_count < 4 * count) slot_count *= 2;
    uint32_t *slots = PyMem_Calloc(slot_count, sizeof *slots); /* a row plus one, or zero */
    if (slots == NULL) return PyErr_NoMemory();
    bool is_distinct = true;
    for (uint32_t row = 0; is_distinct && row < count; row++) {
        const uint8_t *id = ids.at + (size_t)ID_BYTES * row;
        uint32_t slot = hash_of(id, key) & (slot_count - 1);
        while (slots[slot] && memcmp(ids.at + (size_t)ID_BYTES * (slots[slot] - 1), id, ID_BYTES) != 0) {
            slot = (slot + 1) & (slot_count - 1);
        }
        is_distinct = slots[slot] == 0;
        slots[slot] = row + 1;
    }
    PyMem_Free(slots);
    return PyBool_FromLong(is_distinct);
}
