"""Maildir: a folder with the subfolders `cur`, `new` and `tmp`, which has one file for each
message.

Only `cur` and `new` hold delivered messages. Further mail folders are Maildirs inside it, whose
names begin with a dot in Maildir++. Anything else belongs to the mail server, such as its indexes.
"""

from __future__ import annotations

import os
import re

from engine.mapreduce.inputs.input_files import MAILDIR_FOLDERS, is_hidden

MESSAGE_FOLDERS = ("cur", "new")
FOLDER_MARKER = "maildirfolder"
"""Name of the empty file that marks a mail folder inside a Maildir."""

_has_name_of_message = re.compile(r"\d{9,}\.M\d+P\d+|.*[:;!]2,[A-Za-z]*\Z").match
_has_unique_name = re.compile(r"\d{9,}[._]").match
_begins_with_header = re.compile(rb"(From .*\n)?([!-9;-~]++:|\r?\n)").match


def is_maildir(folder: str) -> bool:
    """Return whether a local folder is a Maildir: it has the three subfolders, and these hold
    messages or nothing."""
    if not all(os.path.isdir(os.path.join(folder, name)) for name in MAILDIR_FOLDERS):
        return False
    tops = (next(os.walk(os.path.join(folder, name)), ("", [], [])) for name in MESSAGE_FOLDERS)
    names = [name for _, folders, files in tops for name in folders + files if not is_hidden(name)]
    return not names or any(_has_name_of_message(one) or _has_unique_name(one) for one in names)


def split_maildir(folder: str, names: list[str]) -> tuple[list[str], list[str]]:
    """Divide the `names` in a local Maildir into the folders that lead to messages, and the names
    that are skipped. Those that belong to the format and hold nothing are in neither list."""
    read, skipped = [], []
    for name in names:
        path = os.path.join(folder, name)
        below = (one for one, _, _ in os.walk(path))
        if name in MESSAGE_FOLDERS or is_maildir(path):
            read.append(name)
        elif name == "tmp":
            if any(files for _, _, files in os.walk(path)):
                skipped.append(name)
        elif not is_hidden(name) and any(map(is_maildir, below)):
            read.append(name)
        elif name != FOLDER_MARKER:
            skipped.append(name)
    return read, skipped


def proves_maildir(folder_name: str, name: str) -> bool:
    """Return whether a file has a name and a parent folder that only a Maildir gives it."""
    return folder_name in MESSAGE_FOLDERS and _has_name_of_message(name) is not None


def is_message(path: str, head: bytes) -> bool:
    """Return whether a file that begins with `head` is a message of a Maildir, whichever headers it
    has."""
    above, _, name = path.rpartition("/")
    if above.rpartition("/")[2] not in MESSAGE_FOLDERS:
        return False
    return bool(
        _has_name_of_message(name) or (_has_unique_name(name) and _begins_with_header(head))
    )
