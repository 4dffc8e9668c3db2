"""Empties its log before the name of the snapshot that replaces it is durable."""

import os

from file_program import IS_CORRECTED, main, read, sync, write


def prepare():
    os.mkdir("snapshots")
    write("snapshots/latest", "a")
    write("log", "bc")


def run():
    write("snapshots/next", read("snapshots/latest") + read("log"))
    os.replace("snapshots/next", "snapshots/latest")
    sync("snapshots" if IS_CORRECTED else ".")
    write("log", "")


def check():
    assert set(read("snapshots/latest") + read("log")) == set("abc")


main()
