"""Overwrites its only copy of the settings."""

from file_program import IS_CORRECTED, main, read, replace, write


def prepare():
    write("settings", "old")


def run():
    (replace if IS_CORRECTED else write)("settings", "new")


def check():
    assert read("settings") in ("old", "new")


main()
