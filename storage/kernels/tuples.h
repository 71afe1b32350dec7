/* Builds named tuples. */

#ifndef ALLSOURCE_TUPLES_H
#define ALLSOURCE_TUPLES_H

#include "spans.h"

/* It takes over the reference to `value`, which is NULL after an error. */
static inline bool set_field(PyObject *fields, Py_ssize_t field, PyObject *value) {
    return value != NULL && PyTuple_SetItem(fields, field, value) == 0;
}

static inline bool set_numbers(PyObject *fields, int first, const long long *numbers, int count) {
    for (int at = 0; at < count; at++) {
        if (!set_field(fields, first + at, PyLong_FromLongLong(numbers[at]))) return false;
    }
    return true;
}

static inline bool is_tuple_subclass(PyObject *kind) {
    PyTypeObject *type = (PyTypeObject *)kind;
    return PyType_Check(kind) && type != &PyTuple_Type && PyType_IsSubtype(type, &PyTuple_Type);
}

static inline bool is_tuple_of(PyObject *value, Py_ssize_t size) { return PyTuple_Check(value) && PyTuple_Size(value) == size; }

/* Each tuple is made by `tuple.__new__(kind, fields)` from one reused tuple, because the stable ABI has no
 * other way that initializes every part of a tuple in every version of Python. */
typedef struct {
    PyObject *fields, *arguments; /* `arguments` owns `fields` */
    newfunc new_tuple;
} Maker;

/* Even after a failure, the caller releases `maker->arguments`. */
static inline bool begin_making(Maker *maker, Py_ssize_t fields) {
    void *slot = PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    memcpy(&maker->new_tuple, &slot, sizeof maker->new_tuple);
    maker->fields = PyTuple_New(fields);
    maker->arguments = maker->fields == NULL ? NULL : Py_BuildValue("(N)", maker->fields);
    return maker->arguments != NULL;
}

/* A `kind` with the present fields, which must all be set. */
static inline PyObject *make_tuple(const Maker *maker, PyObject *kind) {
    PyObject *made = maker->new_tuple((PyTypeObject *)kind, maker->arguments, NULL);
    /* Numbers, bytes and strings cannot form a cycle. Python itself untracks only plain tuples. */
    if (made != NULL) PyObject_GC_UnTrack(made);
    return made;
}

#endif
