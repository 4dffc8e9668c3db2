"""All output on stdout and stderr. File names and keys may contain control characters, which must
not reach a terminal unescaped.

* A *message* is for a person. Its control characters are always escaped, since logs end up on a
  terminal too. It is wrapped only on a terminal, since scripts parse its lines.
* *Data*, such as the value of a key, is exact in a pipe or a file, and escaped only on a terminal.
* A *suggested command* has its variable words quoted by `quote`. It is never wrapped if it stands
  between backticks or in a `Verbatim` line.
"""

from __future__ import annotations

import os
import sys

from engine.static_typing import TYPE_CHECKING, BinaryIO, Callable, Iterable

if TYPE_CHECKING:
    from typing import TextIO

DEFAULT_WIDTH = 80
_LAYOUT = (*range(0x2028, 0x202F), *range(0x2066, 0x206A))
"""Unicode characters that end a line or change the direction of text, and so must be escaped like
control characters."""
_BEYOND_ASCII = (*range(0x7F, 0xA0), *_LAYOUT)
_ESCAPES = {code: ascii(chr(code))[1:-1] for code in (*range(0x20), *_BEYOND_ASCII) if code != 9}
_JSON_ESCAPES = {code: f"\\u{code:04x}" for code in _BEYOND_ASCII}

# --- escaping ------------------------------------------------------------------------------------


def printable(text: str, escapes: dict[int, str] = _ESCAPES) -> str:
    """Return a text as one line, with escapes for control characters other than tabs (`\\x1b`) and
    for the bytes of a file name that are not UTF-8 (`\\udcff`)."""
    if text.isprintable():
        return text
    return text.translate(escapes).encode(errors="backslashreplace").decode()


def printable_lines(text: str) -> str:
    """Escape the control characters in a text as `printable` does, but keep its line ends."""
    return "\n".join(map(printable, text.split("\n")))


def printable_json(text: str) -> str:
    """Replace the control characters that JSON allows unescaped in strings by JSON escapes. The
    result is safe on a terminal, and decodes to the same value."""
    return printable(text, _JSON_ESCAPES)


# --- messages ------------------------------------------------------------------------------------


class Verbatim(str):
    """A line that is escaped but never wrapped, such as a command or a line of source code."""


def terminal_width(stream: TextIO | None) -> int | None:
    """Return the number of columns of a stream, or None if it is not a terminal."""
    if stream is None:
        return None
    try:
        return os.get_terminal_size(stream.fileno()).columns or DEFAULT_WIDTH
    except AttributeError, OSError, ValueError:  # a program may have set any object as stream
        return None


def message_text(lines: Iterable[str], stream: TextIO | None) -> str:
    """Return lines as they are written to a stream: escaped, and wrapped for a terminal."""
    width, shown = terminal_width(stream), []
    for line in lines:
        text = printable(line)
        # No character takes more columns than it has bytes.
        if width and len(text.expandtabs().encode()) > width and not isinstance(line, Verbatim):
            from engine.line_wrapping import wrap

            text = "\n".join(wrap(text, width))
        shown.append(f"{text}\n")
    return "".join(shown)


def print_lines(*lines: str, stderr: bool = False, flush: bool = False) -> None:
    """Print a message of one or more lines. It is a single write, so that it does not mix with the
    output of other processes.

    A line end inside one of the `lines` is escaped, so that a file name cannot forge a line of the
    message.
    """
    stream = sys.stderr if stderr else sys.stdout
    _write(stream, message_text(lines, stream), flush)


def print_text(text: str, *, stderr: bool = False) -> None:
    """Print a text of several lines, such as a traceback, with control characters escaped but
    without wrapping."""
    print_lines(*map(Verbatim, text.removesuffix("\n").split("\n")), stderr=stderr)


def print_progress(line: str) -> None:
    """Print a line on stderr."""
    print_lines(line, stderr=True, flush=True)


def print_notice(text: str) -> None:
    """Print a warning or a note on stderr, after the name of the program."""
    print_progress(f"engine: {text}")


def can_redraw() -> bool:
    """Return whether stderr is a terminal that supports `redraw_line`."""
    return sys.stderr.isatty() and os.environ.get("TERM") != "dumb"


def redraw_line(text: str) -> None:
    """Overwrite the current line of stderr with a text, cut to the terminal's width. The last
    column stays free, since some terminals wrap there."""
    from engine.line_wrapping import truncate

    width = terminal_width(sys.stderr) or DEFAULT_WIDTH
    _write(sys.stderr, "\r\x1b[K" + truncate(printable(text), width - 1), True)


def _write(stream: TextIO | None, text: str, flush: bool) -> None:
    if stream is not None:
        stream.write(text)
        if flush:
            stream.flush()


# --- data ----------------------------------------------------------------------------------------


def print_data(text: str, *, end: str = "\n", stderr: bool = False, flush: bool = False) -> None:
    """Print text that a program may read, such as JSON. It is unchanged in a pipe or file; on a
    terminal its control characters are escaped."""
    stream = sys.stderr if stderr else sys.stdout
    _write(stream, (printable_lines(text) if terminal_width(stream) else text) + end, flush)


def data_writer(file: BinaryIO | None = None) -> Callable[[bytes], object]:
    """Return a function that writes bytes to `file`, by default to stdout. If that is a terminal,
    the function escapes control characters."""
    out = file or sys.stdout.buffer
    if not out.isatty():
        return out.write
    return lambda data: out.write(printable_lines(data.decode(errors="backslashreplace")).encode())


# --- suggested commands --------------------------------------------------------------------------


def quote(word: object) -> str:
    """Return a word of a command, quoted for a shell if it needs that. A word with invisible
    characters has the form `$'\\033'` of bash and zsh."""
    import shlex

    text = str(word)
    if text.isprintable():
        quoted = shlex.quote(text)
        return f"'{text}'" if quoted.startswith("=") else quoted  # zsh would look up a program
    parts = (one if one.isprintable() and one not in "\\'!" else _octal(one) for one in text)
    return f"$'{''.join(parts)}'"


def _octal(character: str) -> str:
    errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors=errors))


def quote_path(path: object) -> str:
    """Quote a path for a shell, as `quote` does. A path that begins with `-` gets `./` in front, so
    that it is not taken for an option."""
    return quote(f"./{path}" if str(path).startswith("-") else path)


def command_line(words: Iterable[object]) -> str:
    """Join words into a shell command, quoting each word as needed."""
    return " ".join(map(quote, words))


def next_command(command: str) -> Verbatim:
    """Return a line for stdout that suggests the next command to run. On a terminal it begins with
    "Next: "; in a pipe it is only the command."""
    return Verbatim(f"Next: {command}" if terminal_width(sys.stdout) else command)
