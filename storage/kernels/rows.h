/* Builds the index rows of a record while records.c reads it. storage/rocksdb/keys.py describes them. */

#ifndef ALLSOURCE_ROWS_H
#define ALLSOURCE_ROWS_H

#include "spans.h"

enum { STREAM_ROWS, SLICE_ROWS, ID_ROWS, TAG_ROWS, MARK_ROWS, INDEXES }; /* as `INDEXES` in keys.py */

typedef struct {
    PyObject *indexes; /* a tuple with a dict for each */
    PyObject *digest;  /* `label_digest` */
    long long partition, index, timestamp;
    /* The append and the part that are being read. */
    long long ordinal, part, position, count, tag_number;
    Span tag;
} Rows;

/* Each returns false if it declines the record, or has raised an exception. */
bool rows_add_part(const Rows *rows, Span stream, long long version, Span id);
bool rows_add_label(const Rows *rows, Span label);
bool rows_add_mark(const Rows *rows, Span name, long long position, long long generation);

#endif
