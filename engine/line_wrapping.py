"""Line wrapping for terminal messages that never breaks inside a command or a path.

A command or path that is wider than the terminal gets a line of its own. The terminal then
continues it in the next row without a line end, so that it can still be copied. Even a small job
may wrap its summary, so this module avoids `re` and `textwrap`, which are slow to import.
"""

from __future__ import annotations

import os
import sys

COMMAND_FOLLOWS = "with:"
"""Word after which the rest of a message is a command, as in "install it with: …", and so is not
wrapped."""
PATH_WORDS_MAX = 12
PARENTHESIS_MAX = 32
"""A remark in parentheses of up to this many characters is not broken across lines."""


def display_width(text: str) -> int:
    """Return the number of columns that a text takes on a terminal."""
    text = text.expandtabs()
    if text.isascii():
        return len(text)
    from unicodedata import combining, east_asian_width

    return sum(2 if east_asian_width(one) in "WF" else 1 for one in text if not combining(one))


def truncate(text: str, width: int) -> str:
    """Return the beginning of a text that fits a number of columns."""
    text = text[:width]
    while display_width(text) > width:
        text = text[:-1]
    return text


def wrap(text: str, width: int, indent: int | None = None) -> list[str]:
    """Wrap a text to `width` columns, and return the lines.

    Continuation lines are indented by `indent`. By default a table row (cells separated by two
    spaces) continues under its last column, and other text is indented two spaces more than its
    first line.
    """
    margin = len(text) - len(text.lstrip(" "))
    if indent is None:
        gap = text.rfind("  ", margin, width // 2)
        indent = 2 + (margin if gap < 0 else display_width(text[:gap]))
    words, start = text[margin:].split(" "), 0
    pieces: list[str] = []
    clauses: list[list[str]] = [[]]
    while start < len(words):
        end = _piece_end(words, start)
        piece, start = " ".join(words[start:end]), end
        pieces.append(piece)
        clauses[-1].append(piece)
        if piece.endswith((";", ".")):
            clauses.append([])
    lines = _fill(pieces, width, margin, indent)
    # Breaks between clauses read better, and are preferred if they take no more lines.
    whole = [" ".join(clause) for clause in clauses]
    if max(map(display_width, whole)) <= width - indent:
        return min(_fill(whole, width, margin, indent), lines, key=len)
    return lines


def _fill(pieces: list[str], width: int, margin: int, indent: int) -> list[str]:
    lines = [" " * margin + pieces[0]]
    for piece in pieces[1:]:
        room, longer = width - display_width(piece), f"{lines[-1]} {piece}"
        is_label = " " not in lines[-1] and lines[-1].endswith(":")
        if display_width(longer) <= width or (is_label and room < 0):
            lines[-1] = longer
        elif piece:
            lines.append(" " * (indent if room < 0 else min(indent, room)) + piece)
    return [line.rstrip(" ") for line in lines]


def _piece_end(words: list[str], start: int) -> int:
    """Return the index just past the words that must stay on one line with `words[start]`, such as
    the rest of a quoted command."""
    if not words[start]:
        return start + 1
    if start and words[start - 1] == COMMAND_FOLLOWS:
        return len(words)
    end = start
    while True:
        word = words[end]
        has_option = end > start and words[end - 1].startswith("--")
        end = max(_quoted_end(words, end), _path_end(words, end), _remark_end(words, end))
        if end == len(words) or words[end - 1].endswith((",", ";", ":", ".")):
            return end
        has_unit = word[-1:].isdigit() and word[0].isdigit() and not words[end][:1].isdigit()
        has_value = word.startswith("--")
        if not (has_unit or has_value or (has_option and words[end].startswith("--"))):
            return end


def _quoted_end(words: list[str], start: int) -> int:
    """Return the index after the last word of the quotation that begins at `words[start]`: a
    command in backticks, text in quotes, or a call with a string argument. Return `start + 1` if
    none begins there."""
    if words[start].lstrip("($").startswith(("`", "'")) or '("' in words[start]:
        in_command, quote = False, ""
        for end in range(start, len(words)):
            for one in words[end]:
                if quote:
                    quote = "" if one == quote else quote
                elif one in "'\"":
                    quote = one
                elif one == "`":
                    in_command = not in_command
            if not in_command and not quote:
                return end + 1
    return start + 1


def _path_end(words: list[str], start: int) -> int:
    """Return the index after the last word of a path with spaces that begins at `words[start]`, or
    `start + 1` if there is none.

    Messages do not mark their paths. Words count as a path if they are an argument of this program,
    or if the file or its folder exists.
    """
    for end in range(min(start + PATH_WORDS_MAX, len(words)), start + 1, -1):
        path = " ".join(words[start:end]).lstrip("(").rstrip(".,:;")
        folder = " ".join([*words[start : end - 1], words[end - 1].partition("/")[0]])
        if path in sys.argv or any(map(os.path.lexists, {path, path.rstrip(")"), folder})):
            return end
    return start + 1


def _remark_end(words: list[str], start: int) -> int:
    if words[start].startswith("("):
        following = " ".join(words[start : start + PARENTHESIS_MAX])
        remark, closed, _ = following[:PARENTHESIS_MAX].partition(")")
        if closed and "'" not in remark and "`" not in remark:
            return start + 1 + remark.count(" ")
    return start + 1
