"""Writes a record and the header that counts it with one sync, which orders nothing."""

import os

from file_program import IS_CORRECTED, main, read, write

PAGE = 4096


def prepare():
    write("table", "0".ljust(3 * PAGE))


def run():
    fd = os.open("table", os.O_WRONLY)
    for number in (1, 2):
        os.pwrite(fd, b"r" * PAGE, number * PAGE)
        if IS_CORRECTED:
            os.fdatasync(fd)
        os.pwrite(fd, b"%d" % number, 0)
        os.fdatasync(fd)


def check():
    table = read("table")
    assert table[PAGE:].startswith("r" * PAGE * int(table[0]))


main()
