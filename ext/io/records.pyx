"""Create `engine.record.Record` objects without calling Python code."""

from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_GET_SIZE

cdef extern from *:
    """
    static PyObject *new_record(PyObject *cls, PyObject *const *values, Py_ssize_t count)
    {
        PyTypeObject *type = (PyTypeObject *)cls;
        PyObject *record = type->tp_alloc(type, count);
        if (!record) return NULL;
        ((PyTupleObject *)record)->ob_hash = -1;  /* not computed yet */
        for (Py_ssize_t at = 0; at < count; at++)
            PyTuple_SET_ITEM(record, at, Py_NewRef(values[at]));
        return record;
    }
    #define set_constructor(cls, function) \
        (((PyTypeObject *)(cls))->tp_vectorcall = (vectorcallfunc)(function))
    """
    object new_record(object cls, PyObject **values, Py_ssize_t count)
    void set_constructor(type cls, void *function)
    Py_ssize_t PyVectorcall_NARGS(size_t flagged_count)


cdef object _construct(object cls, PyObject **values, size_t flagged_count, PyObject *names):
    cdef Py_ssize_t at, count = PyVectorcall_NARGS(flagged_count)
    cdef tuple fields = cls._fields
    cdef dict named = {}
    if names == NULL and count == PyTuple_GET_SIZE(fields):
        return new_record(cls, values, count)
    if names != NULL:
        for at in range(len(<tuple> names)):
            named[(<tuple> names)[at]] = <object> values[count + at]
    return cls.__new__(cls, *[<object> values[at] for at in range(count)], **named)


def construct_natively(type cls not None):
    if not issubclass(cls, tuple) or not cls._fields:
        raise TypeError(f"{cls.__name__} is not a record with fields")
    set_constructor(cls, <void *> _construct)
