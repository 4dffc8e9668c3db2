"""Tests of F_FULLFSYNC and its fallback, in Python and in C, with substitutes for the system calls.

The substitutes record each call and fail as the test says, so these tests need no macOS.
"""

import ctypes
import errno
import fcntl
import os
import shlex
import sysconfig

import pytest
from code_rules import include_flags
from support import run

from engine.storage import files

F_FULLFSYNC = 51
C_SUBSTITUTES = f"""
#include <errno.h>
#include <fcntl.h>
#include <unistd.h>

static int (*record)(const char *name, int fd);
static int substitute(const char *name, int fd) {{ return (errno = record(name, fd)) ? -1 : 0; }}

#undef F_FULLFSYNC
#undef fcntl
#define F_FULLFSYNC {F_FULLFSYNC}
#define fcntl(fd, command) substitute(command == F_FULLFSYNC ? "F_FULLFSYNC" : "fcntl", fd)
#define fsync(fd) substitute("fsync", fd)
#include "file_sync.h"

int error_of_sync(int fd, int is_directory, int (*callback)(const char *, int))
{{
    record = callback;
    return (is_directory ? sync_directory(fd) : sync_file(fd)) ? errno : 0;
}}
"""


class FileSystem:
    """Substitute for a file system of macOS, whose calls fail with the given errno, or 0."""

    def __init__(self, full_sync_error, fsync_error=0):
        self.errors = {"F_FULLFSYNC": full_sync_error, "fsync": fsync_error}
        self.calls = []
        self.inodes = set()

    def call(self, name, fd):
        self.calls.append(name)
        self.inodes.add(os.fstat(fd).st_ino)
        return self.errors[name]


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    folder = tmp_path_factory.mktemp("full_sync")
    (folder / "sync.c").write_text(C_SUBSTITUTES)
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    flags = ["-shared", "-fPIC", "-Wall", "-Werror", *include_flags("io")]
    compiled = run([*compiler, *flags, "sync.c", "-o", "sync.so"], cwd=folder)
    assert compiled.code == 0, compiled.err
    return ctypes.CDLL(str(folder / "sync.so"))


def error_in_c(library, system, path, fd):
    callback_type = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, ctypes.c_int)
    callback = callback_type(lambda name, fd: system.call(name.decode(), fd))
    return library.error_of_sync(fd, path.is_dir(), callback)


def error_in_python(system, path, fd):
    def call(name, fd):
        if error := system.call(name, fd):
            raise OSError(error, os.strerror(error))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "_F_FULLFSYNC", F_FULLFSYNC)
        commands = {F_FULLFSYNC: "F_FULLFSYNC"}
        patch.setattr(fcntl, "fcntl", lambda fd, command: call(commands[command], fd))
        patch.setattr(os, "fsync", lambda fd: call("fsync", fd))
        try:
            if path.is_dir():
                files.sync_directory(str(path))
            else:
                files.sync_file(fd)
        except OSError as error:
            return error.errno
    return 0


@pytest.fixture(params=["file", "directory"])
def path(request, tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    return tmp_path / request.param


@pytest.fixture(params=["Python", "C"])
def error_of_sync(request, path):
    """A function that syncs `path` on a `FileSystem` and returns the errno, or 0."""

    def sync(system):
        if request.param == "C":
            error = error_in_c(request.getfixturevalue("library"), system, path, fd)
        else:
            error = error_in_python(system, path, fd)
        assert system.inodes == {path.stat().st_ino}
        return error

    fd = os.open(path, os.O_RDONLY)
    yield sync
    os.close(fd)


def test_full_sync_alone_is_used_where_it_is_supported(error_of_sync):
    system = FileSystem(full_sync_error=0)
    assert error_of_sync(system) == 0
    assert system.calls == ["F_FULLFSYNC"]


def test_fsync_is_the_fallback_where_full_sync_is_not_supported(error_of_sync):
    for error in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
        system = FileSystem(full_sync_error=error)
        assert error_of_sync(system) == 0
        assert system.calls == ["F_FULLFSYNC", "fsync"]


def test_an_io_error_is_reported_and_not_retried(error_of_sync):
    for error in (errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.ENXIO, errno.EROFS, errno.EBADF):
        system = FileSystem(full_sync_error=error)
        assert error_of_sync(system) == error
        assert system.calls == ["F_FULLFSYNC"]


def test_an_error_of_the_fallback_is_reported(error_of_sync):
    system = FileSystem(full_sync_error=errno.ENOTSUP, fsync_error=errno.EIO)
    assert error_of_sync(system) == errno.EIO
    assert system.calls == ["F_FULLFSYNC", "fsync"]
