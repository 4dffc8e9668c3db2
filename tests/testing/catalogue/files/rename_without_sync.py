"""Renames a temporary file whose data is not synced."""

import os

from file_program import IS_CORRECTED, main, read, sync, write


def prepare():
    write("state", "old" * 1000)


def run():
    write("state.tmp", "new" * 1000, synced=IS_CORRECTED)
    os.replace("state.tmp", "state")
    sync()


def check():
    assert read("state") in ("old" * 1000, "new" * 1000)


main()
