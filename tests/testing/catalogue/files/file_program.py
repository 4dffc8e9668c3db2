"""Helpers of the programs. `PROGRAM STEP VERSION` calls the function STEP in the folder `data`:
`prepare`, `run` or `check`, of the version `faulty` or `corrected`."""

import os
import sys

IS_CORRECTED = sys.argv[2] == "corrected"


def read(path):
    with open(path) as file:
        return file.read()


def write(path, text, mode="w", *, synced=True):
    with open(path, mode) as file:
        file.write(text)
    if synced:
        sync(path)


def sync(path="."):
    os.fsync(fd := os.open(path, os.O_RDONLY))
    os.close(fd)


def replace(path, text):
    write(f"{path}.new", text)
    os.replace(f"{path}.new", path)
    sync(os.path.dirname(path) or ".")


def main():
    os.chdir("data")
    getattr(sys.modules["__main__"], sys.argv[1])()
