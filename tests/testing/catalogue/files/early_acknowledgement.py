"""Acknowledges the entries of a log before it syncs them."""

import sys

from file_program import IS_CORRECTED, main, read, sync, write


def prepare():
    write("log", "")


def run():
    for number in range(3):
        write("log", f"order {number}\n", "a", synced=IS_CORRECTED)
        print(f"order {number}")
    sync("log")


def check():
    assert read("log").startswith(sys.stdin.read())


main()
