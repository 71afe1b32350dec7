/* The kernels for log records. Their conventions are those of chunks.h. */

#ifndef ALLSOURCE_RECORDS_H
#define ALLSOURCE_RECORDS_H

#include <Python.h>

PyObject *records_decode(PyObject *const *arguments);
PyObject *records_are_plain(PyObject *const *arguments);
PyObject *records_derive_rows(PyObject *const *arguments);
PyObject *records_scan(PyObject *const *arguments);

#endif
