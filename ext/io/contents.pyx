"""Detection of changes in Python containers, without writing to their items.

Python code would raise the reference count of each item. In a forked worker, that copies all the
memory that it shares with its program.
"""

from cpython.list cimport PyList_GET_ITEM
from cpython.object cimport PyObject, traverseproc
from libc.stdint cimport uint64_t


cdef extern from *:
    """
    static traverseproc traversal_of(PyObject *object)
    {
        return PyObject_IS_GC(object) ? Py_TYPE(object)->tp_traverse : NULL;
    }
    static int next_entry(PyObject *dict, Py_ssize_t *at, PyObject **key, PyObject **value)
    {
        return PyDict_Next(dict, at, key, value);
    }
    static int is_dict(PyObject *object) { return PyDict_Check(object); }
    """
    traverseproc traversal_of(PyObject *item)
    bint next_entry(PyObject *item, Py_ssize_t *at, PyObject **key, PyObject **value)
    bint is_dict(PyObject *item)


cdef int _mix(PyObject *item, void *state) except -1:
    cdef uint64_t *digest = <uint64_t *>state
    cdef uint64_t mixed = (digest[0] ^ <size_t>item) * 0x9E3779B97F4A7C15ULL
    digest[0] = mixed ^ mixed >> 32
    return 0


def identity_digest(list containers not None):
    cdef uint64_t digest = 0
    cdef Py_ssize_t index, position
    cdef PyObject *container
    cdef PyObject *key
    cdef PyObject *value
    cdef traverseproc traverse
    for index in range(len(containers)):
        container = PyList_GET_ITEM(containers, index)
        _mix(container, &digest)
        if is_dict(container):  # its traversal may leave out the keys
            position = 0
            while next_entry(container, &position, &key, &value):
                _mix(key, &digest)
                _mix(value, &digest)
        else:
            traverse = traversal_of(container)
            if traverse != NULL:
                traverse(container, _mix, &digest)
    return digest
