/* The kernels for chunks. Each takes the arguments of its twin in twins.py, and returns a new reference.
 * NULL without an exception means that the input is not ordinary, and that the twin must decide. */

#ifndef ALLSOURCE_CHUNKS_H
#define ALLSOURCE_CHUNKS_H

#include <Python.h>
#include <stdint.h>

/* The secret of the hash of ids, without which a client could make them all collide. */
typedef struct {
    uint64_t factors[5];
} HashKey;

PyObject *chunks_pack_columns(PyObject *const *arguments);
PyObject *chunks_distinct_strings(PyObject *const *arguments);
PyObject *chunks_derive_ids(PyObject *const *arguments);
PyObject *chunks_summarize(PyObject *const *arguments);
PyObject *chunks_events_of(PyObject *const *arguments);
PyObject *chunks_decode_slices(PyObject *const *arguments);
PyObject *chunks_page_events(PyObject *const *arguments);
PyObject *chunks_slice_events(PyObject *const *arguments);
PyObject *chunks_slice_fields(PyObject *const *arguments);
PyObject *chunks_check_slices(PyObject *const *arguments);
PyObject *chunks_all_distinct(PyObject *const *arguments, const HashKey *key);

#endif
