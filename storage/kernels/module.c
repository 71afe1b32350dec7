/* The extension module. Each function tries its C code, and calls its twin if that declines the input. */

#include "chunks.h"
#include "json.h"
#include "records.h"
#include "sums.h"

#include <string.h>

#define INTERFACE 9 /* as in twins.py */

typedef struct {
    PyObject *twins;
    HashKey key;
    Remainders remainders;
} State;

/* The result of the C code, or else that of the twin. */
static PyObject *or_twin(PyObject *result, PyObject *module, const char *name, PyObject *const *arguments,
                         Py_ssize_t count) {
    if (result != NULL || PyErr_Occurred()) return result;
    PyObject *tuple = PyTuple_New(count);
    if (tuple == NULL) return NULL;
    for (Py_ssize_t at = 0; at < count; at++) PyTuple_SetItem(tuple, at, Py_NewRef(arguments[at]));
    PyObject *twins = PyModule_GetDict(((State *)PyModule_GetState(module))->twins);
    PyObject *twin = PyMapping_GetItemString(twins, name);
    result = twin == NULL ? NULL : PyObject_CallObject(twin, tuple);
    Py_XDECREF(twin);
    Py_DECREF(tuple);
    return result;
}

static bool is_plain_json(PyObject *value) {
    char *text;
    Py_ssize_t size;
    return PyBytes_CheckExact(value) && PyBytes_AsStringAndSize(value, &text, &size) == 0 &&
           json_is_plain((const uint8_t *)text, (size_t)size);
}

/* Loads the beginning of an object into the processor's cache. A prefetch never faults, even beyond the object. */
static inline void prefetch(const PyObject *value) {
#ifdef __GNUC__
    for (uintptr_t offset = 0; offset < 256; offset += 64) __builtin_prefetch((const void *)((uintptr_t)value + offset));
#else
    (void)value;
#endif
}

static bool are_plain_json(PyObject *texts) {
    if (!PyTuple_CheckExact(texts)) return false;
    for (Py_ssize_t at = 0, count = PyTuple_Size(texts); at < count; at++) {
        if (at + 2 < count) prefetch(PyTuple_GetItem(texts, at + 2));
        if (!is_plain_json(PyTuple_GetItem(texts, at))) return false;
    }
    return true;
}

static PyObject *true_if(bool condition) { return condition ? PyBool_FromLong(1) : NULL; }

/* Defines the function `name` of `arity` arguments, whose C code is the expression `attempt`. */
#define KERNEL(name, arity, attempt)                                                        \
    static PyObject *name(PyObject *module, PyObject *const *arguments, Py_ssize_t count) { \
        return or_twin(count == (arity) ? (attempt) : NULL, module, #name, arguments, count); \
    }

KERNEL(is_json, 1, true_if(is_plain_json(arguments[0])))
KERNEL(all_json, 1, true_if(are_plain_json(arguments[0])))
KERNEL(pack_columns, 7, chunks_pack_columns(arguments))
KERNEL(distinct_strings, 1, chunks_distinct_strings(arguments))
KERNEL(derive_ids, 3, chunks_derive_ids(arguments))
KERNEL(summarize, 2, chunks_summarize(arguments))
KERNEL(all_distinct, 1, chunks_all_distinct(arguments, &((State *)PyModule_GetState(module))->key))
KERNEL(events_of, 6, chunks_events_of(arguments))
KERNEL(decode_slices, 4, chunks_decode_slices(arguments))
KERNEL(page_events, 5, chunks_page_events(arguments))
KERNEL(slice_events, 7, chunks_slice_events(arguments))
KERNEL(slice_fields, 3, chunks_slice_fields(arguments))
KERNEL(check_slices, 3, chunks_check_slices(arguments))
KERNEL(scan_records, 7, records_scan(arguments))
KERNEL(decode_record, 5, records_decode(arguments))
KERNEL(are_plain, 4, records_are_plain(arguments))
KERNEL(derive_rows, 6, records_derive_rows(arguments))
KERNEL(sum_rows, 2, sums_of_rows(arguments, &((State *)PyModule_GetState(module))->remainders))

#define METHOD(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, "See its twin in twins.py."}

static PyMethodDef methods[] = {
    METHOD(is_json),   METHOD(all_json),     METHOD(pack_columns), METHOD(distinct_strings), METHOD(derive_ids),
    METHOD(summarize), METHOD(all_distinct), METHOD(events_of),    METHOD(page_events),      METHOD(decode_record),
    METHOD(are_plain), METHOD(derive_rows),  METHOD(scan_records), METHOD(slice_events),     METHOD(slice_fields),
    METHOD(decode_slices), METHOD(check_slices), METHOD(sum_rows), {NULL, NULL, 0, NULL},
};

static int draw_key(HashKey *key) {
    PyObject *os = PyImport_ImportModule("os");
    PyObject *random = os == NULL ? NULL : PyObject_CallMethod(os, "urandom", "i", (int)sizeof *key);
    Py_XDECREF(os);
    if (random == NULL) return -1;
    bool is_whole = PyBytes_Size(random) == (Py_ssize_t)sizeof *key;
    if (is_whole) memcpy(key, PyBytes_AsString(random), sizeof *key);
    Py_DECREF(random);
    if (!is_whole) PyErr_SetString(PyExc_ImportError, "os.urandom did not return random bytes");
    return is_whole ? 0 : -1;
}

static int traverse(PyObject *module, visitproc visit, void *arg) {
    Py_VISIT(((State *)PyModule_GetState(module))->twins);
    return 0;
}

static void release(void *module) { Py_CLEAR(((State *)PyModule_GetState(module))->twins); }

static int initialize(PyObject *module) {
    State *state = PyModule_GetState(module);
    sums_prepare(&state->remainders);
    state->twins = PyImport_ImportModule("allsource.storage.kernels.twins");
    if (state->twins == NULL || draw_key(&state->key) < 0) return -1;
    if (PyModule_AddIntConstant(module, "INTERFACE", INTERFACE) < 0) return -1;
    return PyModule_AddStringConstant(module, "INSTRUCTIONS", json_instructions);
}

static PyModuleDef_Slot slots[] = {{Py_mod_exec, (void *)initialize}, {0, NULL}};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_native",
    .m_size = sizeof(State),
    .m_methods = methods,
    .m_slots = slots,
    .m_traverse = traverse,
    .m_free = release,
};

PyMODINIT_FUNC PyInit__native(void) { return PyModuleDef_Init(&definition); }
