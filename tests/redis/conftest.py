"""The commands of the store are forked in these tests."""

from forked_commands import forked_commands  # noqa: F401
