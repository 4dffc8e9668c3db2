"""Reports a save although the rename is not synced."""

import os
import sys

from file_program import IS_CORRECTED, main, read, sync, write


def prepare():
    write("state", "old")


def run():
    write("state.tmp", "new")
    os.replace("state.tmp", "state")
    if IS_CORRECTED:
        sync()
    print("saved")


def check():
    assert read("state") in (["new"] if sys.stdin.read() else ["old", "new"])


main()
