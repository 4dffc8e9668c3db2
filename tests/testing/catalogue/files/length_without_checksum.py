"""Trusts a record of its log because it has the right length and end."""

import zlib

from file_program import IS_CORRECTED, main, read, write

RECORDS = [letter * 2000 for letter in "ab"]


def checksum(text):
    return f"{zlib.crc32(text.encode()):08x}"


def prepare():
    write("log", "")


def run():
    for record in RECORDS:
        write("log", f"{record} {checksum(record)}\n", "a")


def check():
    for line in read("log").split("\n")[:-1]:
        record, _, stored = line.partition(" ")
        if len(record) == 2000 and (not IS_CORRECTED or stored == checksum(record)):
            assert record in RECORDS


main()
