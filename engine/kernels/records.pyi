"""Creation of records without a call of Python code (`ext/io/records.pyx`)."""

def construct_natively(cls: type) -> None:
    """Let a call of this class with all of its `_fields` by position create the tuple directly.
    Other calls, and those of its subclasses, go to `__new__`."""
