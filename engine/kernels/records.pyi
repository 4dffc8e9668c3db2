"""Creates instances of `engine.record.Record` classes without running any Python code
(`ext/io/records.pyx`)."""

def construct_natively(cls: type) -> None:
    """Speed up the constructor of a record class: a call that passes all fields by position then
    creates the tuple directly in C.

    Other calls, and calls of its subclasses, still go through `__new__`.
    """
