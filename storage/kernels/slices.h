/* Builds a page's slices from the parts that records.c has verified. */

#ifndef ALLSOURCE_SLICES_H
#define ALLSOURCE_SLICES_H

#include "tuples.h"

/* Where a scan is, and what its page may still take. */
typedef struct {
    long long position, timestamp, events_left, bytes_left, work_left;
} Progress;

typedef struct {
    Progress now;
    PyObject *slices, *labels;              /* lists */
    PyObject *types, *not_types, *prefixes; /* two frozensets and a tuple; an empty one excludes nothing */
    PyObject *is_intact;                    /* a function, or None */
    PyObject *slice_class, *chunk_class, *crc32;
    Maker slice, chunk;
} Scan;

typedef struct {
    Span stream;
    long long version, count, tag_number;
    Span heads;  /* its arrays of types, of chunk heads and, if it has any, of labels */
    Span chunks; /* from its first chunk on */
} Part;

/* False if the part is declined, or after an error. The caller then undoes what the record has added. */
bool slices_add_part(Scan *scan, Part part);

#endif
