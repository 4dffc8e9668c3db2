"""Keeps its position in another file than its output, so a row can be written twice."""

import os

from file_program import IS_CORRECTED, main, read, replace, write


def prepare():
    write("cursor", "0 0")
    write("squares", "")


def run():
    done, size = map(int, read("cursor").split())
    if IS_CORRECTED:
        os.truncate("squares", size)
    for number in range(done, 3):
        write("squares", f"{number * number}\n", "a")
        replace("cursor", f"{number + 1} {os.path.getsize('squares')}")


main()
