"""Takes the existence of a file as a lock, so it never starts again after a crash."""

import fcntl
import os

from file_program import IS_CORRECTED, main, read, replace, write


def prepare():
    write("input", "text")


def run():
    lock = os.open("lock", os.O_RDWR | os.O_CREAT | (0 if IS_CORRECTED else os.O_EXCL))
    fcntl.flock(lock, fcntl.LOCK_EX)
    replace("output", read("input").upper())
    if not IS_CORRECTED:
        os.remove("lock")


main()
