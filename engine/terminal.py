"""All output on stdout and stderr. Names and keys come from data, and must not control a terminal.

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
"""Characters that end their line, or reorder the rest of it."""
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
    """Return a text like `printable`, but with its line ends."""
    return "\n".join(map(printable, text.split("\n")))


def printable_json(text: str) -> str:
    """Return JSON of the same value without the control characters that JSON allows in strings."""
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
    except (AttributeError, OSError, ValueError):  # a program may have set any object as stream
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
    """Print a message in one write, since processes share their streams. A line end inside one of
    the `lines` is escaped, so that a name cannot forge a line."""
    stream = sys.stderr if stderr else sys.stdout
    _write(stream, message_text(lines, stream), flush)


def print_text(text: str, *, stderr: bool = False) -> None:
    """Print a message that has its own layout in lines, such as a traceback."""
    print_lines(*map(Verbatim, text.removesuffix("\n").split("\n")), stderr=stderr)


def print_progress(line: str) -> None:
    """Print a line on stderr."""
    print_lines(line, stderr=True, flush=True)


def print_notice(text: str) -> None:
    """Print a warning or a note on stderr, after the name of the program."""
    print_progress(f"engine: {text}")


def can_ask() -> bool:
    """Return whether a user can answer a question: stdin is a terminal, and this process does not
    run in its background."""
    try:
        return os.isatty(0) and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # the terminal belongs to another session
        return False


def confirm(question: str) -> bool:
    """Ask on the terminal, even if the output is redirected, and return whether the next line of
    stdin is "y" or "yes"."""
    with open("/dev/tty", "w", encoding="utf-8") as terminal:
        text = message_text([f"{question} [y/N]"], terminal).removesuffix("\n")
        _write(terminal, f"{text} ", True)
        answer = sys.stdin.buffer.readline()
        if not answer.endswith(b"\n"):  # Ctrl-D
            _write(terminal, "\n", True)
    return answer.strip().lower() in (b"y", b"yes")


def can_redraw() -> bool:
    """Return whether stderr is a terminal that supports `redraw_line`."""
    return sys.stderr.isatty() and os.environ.get("TERM") != "dumb"


def redraw_line(text: str) -> None:
    """Replace the last line of stderr with as much of a text as fits. The last column stays free,
    since some terminals wrap there."""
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
    """Print text that a program may read, such as JSON."""
    stream = sys.stderr if stderr else sys.stdout
    _write(stream, (printable_lines(text) if terminal_width(stream) else text) + end, flush)


def data_writer(file: BinaryIO | None = None) -> Callable[[bytes], object]:
    """Return the function that writes bytes to a file, by default to stdout."""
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
    """Return a path like `quote`, and with `./` if it would be taken for an option."""
    return quote(f"./{path}" if str(path).startswith("-") else path)


def command_line(words: Iterable[object]) -> str:
    """Return the command that has these words."""
    return " ".join(map(quote, words))


def next_command(command: str) -> Verbatim:
    """Return the line of stdout that suggests the next command. A script gets it without label."""
    return Verbatim(f"Next: {command}" if terminal_width(sys.stdout) else command)
