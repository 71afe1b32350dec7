/* Verifies and decodes a log record, whose format storage/model/entry.py describes. Records are untrusted.
 *
 * An ordinary record has appends without deletions or timers, and its streams and marks have ASCII names. */

#include "records.h"

#include "rows.h"
#include "slices.h"
#include "spans.h"

#define HEADER_BYTES 49
#define NAME_BYTES_MAX 128       /* of a stream, a mark or a type */
#define NAMES_MAX 32             /* parts or marks of an ordinary append, or labels of an ordinary part */
#define EVENT_RAW_MAX (256 << 20)
#define VALUES_PER_BYTE 10 /* as in `Entry.memory_bytes` */
#define ENTRY_BYTES 300
#define NUMBER_MAX ((INT64_C(1) << 62) - 1)

enum { EVENTS = 1, FORMAT = 2, FORMAT_WITH_LABELS = 4 };
enum { ENTRY, APPEND, PART, LABELLED_PART, CHUNK_HEAD, MARK, CLASSES };

typedef struct {
    Span heads, chunks; /* what is still unread */
    PyObject *classes;  /* NULL if the record is only verified: every object is then None */
    PyObject *crc32;
    Span unwanted; /* the prefix of the marks that are declined, if `at` is set */
    Rows *rows;    /* NULL unless the index rows are derived */
    Scan *scan;    /* NULL unless a page is built */
    bool is_whole, has_labels;
    long long events;
} Reader;

/* The names in one array so far. */
typedef struct {
    Span names[NAMES_MAX];
    int count;
} Seen;

typedef PyObject *ReadItem(Reader *reader, Seen *seen);

static bool is_new(Seen *seen, Span name) {
    if (seen->count == NAMES_MAX) return false;
    for (int at = 0; at < seen->count; at++) {
        if (seen->names[at].size == name.size && memcmp(seen->names[at].at, name.at, name.size) == 0) return false;
    }
    seen->names[seen->count++] = name;
    return true;
}

static bool has_crc(const Reader *reader, Span span, long long expected) {
    PyObject *data = bytes_of(span);
    bool is_equal = data != NULL && has_checksum(reader->crc32, data, expected);
    Py_XDECREF(data);
    return is_equal;
}

/* -- making objects */

/* The arguments of a class. The unused ones are NULL. */
typedef struct {
    PyObject *values[9];
    int count;
} Fields;

/* It takes over the reference to `value`, which is NULL after a failure. */
static bool add(Fields *fields, PyObject *value) { return (fields->values[fields->count++] = value) != NULL; }

static bool add_number(const Reader *reader, Fields *fields, long long number) {
    return reader->classes == NULL || add(fields, PyLong_FromLongLong(number));
}

/* An instance of the class if `is_ok`. It releases the fields. */
static PyObject *make(const Reader *reader, int kind, Fields *fields, bool is_ok) {
    PyObject **v = fields->values, *made = NULL;
    if (is_ok && reader->classes == NULL) {
        made = Py_NewRef(Py_None);
    } else if (is_ok) {
        PyObject *type = PyTuple_GetItem(reader->classes, kind);
        made = PyObject_CallFunctionObjArgs(type, v[0], v[1], v[2], v[3], v[4], v[5], v[6], v[7], v[8], NULL);
    }
    for (int at = 0; at < fields->count; at++) Py_XDECREF(v[at]);
    return made;
}

static PyObject *text_of(const Reader *reader, Span text) {
    if (reader->classes == NULL) {
        uint8_t bits = 0;
        for (size_t at = 0; at < text.size; at++) bits |= text.at[at];
        if (bits < 0x80) return Py_NewRef(Py_None);
    }
    return string_of(text);
}

/* -- the heads */

static bool take_between(Reader *reader, long long least, long long most, long long *number) {
    return take_natural(&reader->heads, number) && *number >= least && *number <= most;
}

static bool take_struct(Reader *reader, size_t expected) {
    size_t count = 0;
    return take_array(&reader->heads, &count) && count == expected;
}

static bool take_name(Reader *reader, Seen *seen, Span *name) {
    if (!take_text(&reader->heads, name) || name->size < 1 || name->size > NAME_BYTES_MAX) return false;
    for (size_t at = 0; at < name->size; at++) {
        if (name->at[at] < ' ' || name->at[at] > '~') return false;
    }
    return name->at[0] != ' ' && name->at[name->size - 1] != ' ' && is_new(seen, *name);
}

/* As `tag_of` in storage/model/partition.py. */
static Span tag_of(Span stream) {
    const uint8_t *start = stream.at[0] == '$' ? NULL : memchr(stream.at, '{', stream.size);
    const uint8_t *end = start == NULL ? NULL : memchr(start, '}', (size_t)(stream.at + stream.size - start));
    return end == NULL ? (Span){stream.at, 0} : (Span){start + 1, (size_t)(end - start - 1)};
}

static PyObject *read_tuple(Reader *reader, size_t least, ReadItem *read_item) {
    size_t count = 0;
    Seen seen;
    seen.count = 0;
    if (!take_array(&reader->heads, &count) || count < least || count > reader->heads.size) return NULL;
    if (reader->classes == NULL) {
        for (PyObject *item; count > 0 && (item = read_item(reader, &seen)) != NULL; count--) Py_DECREF(item);
        return count == 0 ? Py_NewRef(Py_None) : NULL;
    }
    PyObject *items = PyTuple_New((Py_ssize_t)count);
    for (Py_ssize_t at = 0; items != NULL && at < (Py_ssize_t)count; at++) {
        PyObject *item = read_item(reader, &seen);
        if (item == NULL || PyTuple_SetItem(items, at, item) < 0) Py_CLEAR(items);
    }
    if (items != NULL && count > 0) PyObject_GC_UnTrack(items); /* immutable values cannot form a cycle */
    return items;
}

static PyObject *read_type(Reader *reader, Seen *Py_UNUSED(seen)) {
    Span type;
    return take_text(&reader->heads, &type) && type.size >= 1 && type.size <= NAME_BYTES_MAX ? text_of(reader, type) : NULL;
}

static PyObject *read_label(Reader *reader, Seen *seen) {
    Span label;
    reader->has_labels = true;
    bool is_ok = take_text(&reader->heads, &label) && label.size >= 1 && is_new(seen, label) &&
                 (reader->rows == NULL || rows_add_label(reader->rows, label));
    return is_ok ? text_of(reader, label) : NULL;
}

static PyObject *read_chunk_head(Reader *reader, Seen *Py_UNUSED(seen)) {
    long long count, raw_size, stored_size, codec, crc;
    Span chunk;
    if (!(take_struct(reader, 5) && take_between(reader, 1, EVENTS_MAX, &count) &&
          take_between(reader, 1, count > 1 ? CHUNK_RAW_MAX : EVENT_RAW_MAX, &raw_size) &&
          take_between(reader, 1, EVENT_RAW_MAX, &stored_size) && take_between(reader, 0, 1, &codec) &&
          take_between(reader, 0, UINT32_MAX, &crc) && (codec != 0 || raw_size == stored_size) &&
          take_bytes(&reader->chunks, (size_t)stored_size, &chunk) && (!reader->is_whole || has_crc(reader, chunk, crc)))) {
        return NULL;
    }
    reader->events += count;
    Fields fields = {0};
    bool is_ok = add_number(reader, &fields, count) && add_number(reader, &fields, raw_size) &&
                 add_number(reader, &fields, stored_size) && add_number(reader, &fields, codec) &&
                 add_number(reader, &fields, crc);
    return make(reader, CHUNK_HEAD, &fields, is_ok);
}

static PyObject *read_part(Reader *reader, Seen *seen) {
    long long version, count, tag_number, events_before = reader->events;
    size_t length = 0;
    Span stream, id;
    if (!(take_array(&reader->heads, &length) && (length == 7 || length == 8) && take_name(reader, seen, &stream) &&
          take_between(reader, 1, NUMBER_MAX, &version) && take_between(reader, 1, NUMBER_MAX, &count) &&
          take_bin(&reader->heads, &id) && id.size == ID_BYTES && take_between(reader, 0, NUMBER_MAX, &tag_number) &&
          (tag_number > 0) == (tag_of(stream).size > 0))) {
        return NULL;
    }
    Rows *rows = reader->rows;
    if (rows != NULL) {
        rows->count = count;
        rows->tag = tag_of(stream);
        rows->tag_number = tag_number;
        if (!rows_add_part(rows, stream, version, id)) return NULL;
    }
    Part part = {stream, version, count, tag_number, reader->heads, reader->chunks};
    Fields fields = {0};
    bool is_ok = add(&fields, text_of(reader, stream)) && add_number(reader, &fields, version) &&
                 add_number(reader, &fields, count) && (reader->classes == NULL || add(&fields, bytes_of(id))) &&
                 add_number(reader, &fields, tag_number) &&
                 add(&fields, read_tuple(reader, 1, read_type)) && add(&fields, read_tuple(reader, 1, read_chunk_head)) &&
                 reader->events - events_before == count && (length == 7 || add(&fields, read_tuple(reader, 1, read_label)));
    if (rows != NULL && is_ok) {
        rows->part++;
        rows->position += count;
    }
    if (reader->scan != NULL && is_ok) {
        part.heads.size -= reader->heads.size;
        is_ok = slices_add_part(reader->scan, part);
    }
    return make(reader, length == 7 ? PART : LABELLED_PART, &fields, is_ok);
}

static bool has_prefix(Span name, Span prefix) {
    return prefix.at != NULL && name.size >= prefix.size && memcmp(name.at, prefix.at, prefix.size) == 0;
}

static PyObject *read_mark(Reader *reader, Seen *seen) {
    long long position, generation;
    Span name;
    Fields fields = {0};
    bool is_ok = take_struct(reader, 3) && take_name(reader, seen, &name) && !has_prefix(name, reader->unwanted) &&
                 take_between(reader, 0, NUMBER_MAX, &position) && take_between(reader, 0, NUMBER_MAX, &generation) &&
                 add(&fields, text_of(reader, name)) && add_number(reader, &fields, position) &&
                 add_number(reader, &fields, generation) &&
                 (reader->rows == NULL || rows_add_mark(reader->rows, name, position, generation));
    return make(reader, MARK, &fields, is_ok);
}

static PyObject *read_append(Reader *reader, Seen *Py_UNUSED(seen)) {
    Fields fields = {0};
    bool is_ok = take_struct(reader, 2) && add(&fields, read_tuple(reader, 0, read_part)) &&
                 add(&fields, read_tuple(reader, 0, read_mark));
    if (reader->rows != NULL) reader->rows->ordinal++;
    return make(reader, APPEND, &fields, is_ok);
}

/* -- the record */

enum { CRC, FORM, KIND, FLAGS, PARTITION, TERM, INDEX, POSITION, COUNT, TIMESTAMP, HEADS_BYTES, HEADER_FIELDS };

static bool take_header(Span *rest, long long *header) {
    static const size_t widths[HEADER_FIELDS] = {4, 1, 1, 1, 2, 8, 8, 8, 4, 8, 4};
    for (int field = 0; field < HEADER_FIELDS; field++) {
        Span bytes;
        uint64_t value = 0;
        if (!take_bytes(rest, widths[field], &bytes)) return false;
        for (size_t at = 0; at < bytes.size; at++) value = value << 8 | bytes.at[at];
        if (value > NUMBER_MAX) return false;
        header[field] = (long long)value;
    }
    return (header[FORM] == FORMAT || header[FORM] == FORMAT_WITH_LABELS) && header[KIND] == EVENTS && header[FLAGS] == 0;
}

static PyObject *read_record(Reader *reader, PyObject *bytes, long long *header) {
    static const int numbers[] = {PARTITION, INDEX, TERM, KIND, POSITION, COUNT, TIMESTAMP}; /* as in `Entry` */
    Span record;
    if (!span_of(bytes, &record)) return NULL;
    reader->chunks = record;
    bool is_ok = take_header(&reader->chunks, header) &&
                 take_bytes(&reader->chunks, (size_t)header[HEADS_BYTES], &reader->heads) &&
                 has_crc(reader, (Span){record.at + 4, HEADER_BYTES - 4 + reader->heads.size}, header[CRC]);
    if (reader->rows != NULL) {
        reader->rows->partition = header[PARTITION];
        reader->rows->index = header[INDEX];
        reader->rows->position = header[POSITION];
        reader->rows->timestamp = header[TIMESTAMP];
    }
    Fields fields = {0};
    for (size_t at = 0; is_ok && at < sizeof numbers / sizeof *numbers; at++) {
        is_ok = add_number(reader, &fields, header[numbers[at]]);
    }
    is_ok = is_ok && add(&fields, read_tuple(reader, 0, read_append)) && add(&fields, Py_NewRef(bytes)) &&
            reader->heads.size == 0 && reader->chunks.size == 0 && reader->events == header[COUNT] &&
            reader->has_labels == (header[FORM] == FORMAT_WITH_LABELS);
    if (!is_ok && PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) PyErr_Clear(); /* the twin reports it */
    return make(reader, ENTRY, &fields, is_ok);
}

PyObject *records_decode(PyObject *const *arguments) {
    Reader reader = {.is_whole = arguments[1] != Py_False, .classes = arguments[2], .crc32 = arguments[3]};
    long long header[HEADER_FIELDS] = {0};
    if (!PyTuple_CheckExact(reader.classes) || PyTuple_Size(reader.classes) != CLASSES) return NULL;
    return read_record(&reader, arguments[0], header);
}

PyObject *records_are_plain(PyObject *const *arguments) {
    long long header[HEADER_FIELDS] = {0};
    Span unwanted;
    if (!PyTuple_CheckExact(arguments[0]) || !span_of(arguments[1], &unwanted)) return NULL;
    for (Py_ssize_t at = 0, count = PyTuple_Size(arguments[0]); at < count; at++) {
        long long index = header[INDEX] + 1, term = header[TERM], position = header[POSITION] + header[COUNT];
        Reader reader = {.is_whole = true, .crc32 = arguments[2], .unwanted = unwanted};
        PyObject *none = read_record(&reader, PyTuple_GetItem(arguments[0], at), header);
        if (none == NULL) return NULL;
        Py_DECREF(none);
        if (at > 0 && (header[INDEX] != index || header[TERM] != term || header[POSITION] != position)) return NULL;
    }
    return PyBool_FromLong(1);
}

/* A declined record may have added some of its rows. The Python code adds the same ones again, or raises. */
PyObject *records_derive_rows(PyObject *const *arguments) {
    PyObject *records = arguments[0], *whole = arguments[1], *indexes = arguments[2];
    if (!PyTuple_CheckExact(records) || !PyTuple_CheckExact(indexes) || PyTuple_Size(indexes) != INDEXES) return NULL;
    for (int at = 0; at < INDEXES; at++) {
        if (!PyDict_CheckExact(PyTuple_GetItem(indexes, at))) return NULL;
    }
    for (Py_ssize_t at = 0, count = PyTuple_Size(records); at < count; at++) {
        long long header[HEADER_FIELDS] = {0};
        Rows rows = {.indexes = indexes, .digest = arguments[4]};
        Reader reader = {.is_whole = whole != Py_False, .crc32 = arguments[3], .rows = &rows};
        PyObject *record = PyTuple_GetItem(records, at), *none = read_record(&reader, record, header);
        if (none == NULL && !PyErr_Occurred()) none = PyObject_CallFunctionObjArgs(arguments[5], record, NULL);
        if (none == NULL) return NULL;
        Py_DECREF(none);
    }
    return Py_NewRef(Py_None);
}

/* -- a page */

/* The numbers that `scan_records` takes. */
enum { AT, OF_PARTITION, NEXT_INDEX, NEXT_POSITION, UNTIL, EVENTS_LEFT, BYTES_LEFT, WORK_LEFT, SCAN_NUMBERS };

/* Whether the header is that of the scan's next entry, and the page has room. Nothing is verified yet. */
static bool is_next(const Scan *scan, PyObject *record, const long long *numbers, long long *header) {
    const Progress *now = &scan->now;
    Span rest;
    return now->events_left > 0 && now->bytes_left > 0 && now->work_left > 0 && span_of(record, &rest) &&
           take_header(&rest, header) && header[PARTITION] == numbers[OF_PARTITION] && header[INDEX] == numbers[NEXT_INDEX] &&
           header[POSITION] == now->position && (numbers[UNTIL] == 0 || header[TIMESTAMP] <= numbers[UNTIL]) &&
           (header[COUNT] <= now->events_left ||
            PySet_Size(scan->types) + PySet_Size(scan->not_types) + PyTuple_Size(scan->prefixes) > 0);
}

/* Adds the whole record to the page, or nothing. */
static bool scan_record(Scan *scan, PyObject *record, long long *header) {
    Progress before = scan->now;
    Py_ssize_t slices = PyList_Size(scan->slices), labels = PyList_Size(scan->labels);
    Reader reader = {.crc32 = scan->crc32, .scan = scan};
    scan->now.timestamp = header[TIMESTAMP];
    scan->now.work_left -= PyBytes_Size(record) + VALUES_PER_BYTE * header[HEADS_BYTES] + ENTRY_BYTES;
    PyObject *none = read_record(&reader, record, header);
    if (none != NULL) {
        Py_DECREF(none);
        return true;
    }
    scan->now = before;
    if (!PyErr_Occurred() && PyList_SetSlice(scan->slices, slices, PY_SSIZE_T_MAX, NULL) == 0) {
        PyList_SetSlice(scan->labels, labels, PY_SSIZE_T_MAX, NULL);
    }
    return false;
}

PyObject *records_scan(PyObject *const *arguments) {
    PyObject *records = arguments[0], *wanted = arguments[2], *result = NULL;
    long long numbers[SCAN_NUMBERS], header[HEADER_FIELDS] = {0};
    if (!PyTuple_CheckExact(records) || !is_tuple_of(arguments[1], SCAN_NUMBERS) || !is_tuple_of(wanted, 3)) return NULL;
    for (int at = 0; at < SCAN_NUMBERS; at++) {
        if ((numbers[at] = natural_of(PyTuple_GetItem(arguments[1], at), INT64_MAX)) < 0) return NULL;
    }
    Scan scan = {
        .now = {numbers[NEXT_POSITION], 0, numbers[EVENTS_LEFT], numbers[BYTES_LEFT], numbers[WORK_LEFT]},
        .types = PyTuple_GetItem(wanted, 0), .not_types = PyTuple_GetItem(wanted, 1), .prefixes = PyTuple_GetItem(wanted, 2),
        .is_intact = arguments[3], .slice_class = arguments[4], .chunk_class = arguments[5], .crc32 = arguments[6],
    };
    if (PyFrozenSet_CheckExact(scan.types) && PyFrozenSet_CheckExact(scan.not_types) && PyTuple_CheckExact(scan.prefixes) &&
        is_tuple_subclass(scan.slice_class) && is_tuple_subclass(scan.chunk_class) && begin_making(&scan.slice, 8) &&
        begin_making(&scan.chunk, 4) && (scan.slices = PyList_New(0)) != NULL && (scan.labels = PyList_New(0)) != NULL) {
        long long at = numbers[AT];
        for (; at < PyTuple_Size(records); at++, numbers[NEXT_INDEX]++) {
            PyObject *record = PyTuple_GetItem(records, (Py_ssize_t)at);
            if (!is_next(&scan, record, numbers, header) || !scan_record(&scan, record, header)) break;
        }
        if (at > numbers[AT] && !PyErr_Occurred()) {
            result = Py_BuildValue("(LLL)OO(LLL)", at - numbers[AT], scan.now.position, scan.now.timestamp, scan.slices,
                                   scan.labels, scan.now.events_left, scan.now.bytes_left, scan.now.work_left);
        }
    }
    Py_XDECREF(scan.slice.arguments);
    Py_XDECREF(scan.chunk.arguments);
    Py_XDECREF(scan.slices);
    Py_XDECREF(scan.labels);
    return result;
}
