"""Signatures of users' functions."""

from annotationlib import Format
from functools import partial
from inspect import signature as _signature

signature = partial(_signature, annotation_format=Format.FORWARDREF)
"""`inspect.signature`, also for a function whose annotations use a name that is imported only for
type checkers."""
