"""Marks a result as complete although the first of its parts, from a thread, is not synced."""

import os
import threading

from file_program import IS_CORRECTED, main, read, sync, write

PARTS = range(7)


def prepare():
    os.mkdir("out")


def run():
    header = threading.Thread(target=write, args=("out/0", "rows"), kwargs={"synced": IS_CORRECTED})
    header.start()
    for part in PARTS[1:]:
        write(f"out/{part}", "rows")
    header.join()
    sync("out")
    write("_SUCCESS", "")


def check():
    if os.path.exists("_SUCCESS"):
        assert all(read(f"out/{part}") == "rows" for part in PARTS)


main()
