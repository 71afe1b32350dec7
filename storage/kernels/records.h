/* The kernel for log records. Its conventions are those of chunks.h. */

#ifndef ALLSOURCE_RECORDS_H
#define ALLSOURCE_RECORDS_H

#include <Python.h>

PyObject *records_decode(PyObject *const *arguments);

#endif
