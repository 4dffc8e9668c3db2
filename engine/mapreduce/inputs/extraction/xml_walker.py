"""`Walker`: collects the text of XML with expat, which opens nothing that a document names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from html.entities import html5
from xml.parsers import expat

from engine.mapreduce.inputs.extraction.kinds import Refusal
from engine.mapreduce.inputs.extraction.note_marks import separate_marks
from engine.record import Record

DEPTH_MAX = 1000
SECTION_CHARACTERS = 1 << 20
"""Limit of the text that is cleaned at once, and in which a compound is looked up."""
BLOCK, LINE = "\0", "\1"
"""Ends of blocks and of lines, until white space is normalized. XML cannot contain them."""
_last_word_end = re.compile(r".*[\w.](?=[\s\0\1]++\w)", re.DOTALL)
_control = re.compile("[\0-\x08]")


class Vocabulary(Record):
    """Meaning of elements by their names without a prefix."""

    blocks: frozenset[str]
    skipped: frozenset[str]
    """Elements that are left out with their content."""
    characters: dict[str, str]
    """Elements that stand for a character."""
    with_text: frozenset[str] | None = None
    """If given, only these elements have text."""


def names(text: str) -> frozenset[str]:
    """Return the words of a text."""
    return frozenset(text.split())


def attribute(attributes: dict[str, str], name: str, default: str = "") -> str:
    """Return the value of the attribute that has a name after any prefix."""
    for key, value in attributes.items():
        if key[key.find(":") + 1 :] == name:
            return value
    return default


class Walker:
    """Collects the text of one document. Subclasses interpret attributes in `enter` and `leave`."""

    def __init__(self, vocabulary: Vocabulary, encoding: str | None = None) -> None:
        self._blocks, self._skipped, self._characters, self._with_text = vocabulary
        self.parts = self._output = list[str]()
        """The list that takes text. A subclass may replace it for the time of an element."""
        self.open = [("", "")]
        """Stack of the document and its open elements: (name, text to write at its end)."""
        self._skipped_depth = 0
        self.parser = parser = expat.ParserCreate(encoding)
        parser.buffer_text = True
        parser.UseForeignDTD()  # so that an entity such as &nbsp; is not an error
        parser.StartElementHandler, parser.EndElementHandler = self._on_start, self._on_end
        parser.CharacterDataHandler = self._on_text
        parser.SkippedEntityHandler = lambda name, _: self._on_text(html5.get(f"{name};", " "))

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        """Begin an element. Return the text to write at its end, or None to leave it out."""
        if name in self._blocks:
            self.parts.append(BLOCK)
            return BLOCK
        if name in self._characters:
            self.parts.append(self._characters[name].replace("\n", LINE))
        return ""

    def leave(self, name: str) -> None:
        """End an element that was not left out."""

    def write(self, text: str) -> None:
        """Take text of the innermost open element."""
        self.parts.append(text)

    def insert(self, text: str) -> None:
        """Write the finished text of an embedded document as blocks of their own."""
        if text:
            marked = _control.sub(" ", text).replace("\n\n", BLOCK).replace("\n", LINE)
            self.parts += (BLOCK, marked, BLOCK)

    def clean(self, section: str) -> str:
        """Resolve the marks other than `BLOCK` and `LINE` in a section of the text."""
        return separate_marks(section)

    def _on_start(self, name: str, attributes: dict[str, str]) -> None:
        if len(self.open) > DEPTH_MAX:
            raise Refusal(f"over the limit of {DEPTH_MAX:,} elements inside each other")
        name = name[name.find(":") + 1 :]
        is_skipped = self._skipped_depth or name in self._skipped
        closing = None if is_skipped else self.enter(name, attributes)
        if closing is None:
            self._skipped_depth += 1
        self.open.append((name, closing or ""))

    def _on_end(self, _: str) -> None:
        name, closing = self.open.pop()
        if self._skipped_depth:
            self._skipped_depth -= 1
            return
        if closing:
            self.parts.append(closing)
        self.leave(name)

    def _on_text(self, text: str) -> None:
        has_text = self._with_text is None or self.open[-1][0] in self._with_text
        if has_text and not self._skipped_depth:
            self.write(text)

    def read(self, pieces: Iterable[bytes]) -> str:
        """Return the text of the document. Raises Refusal. The caller limits time and memory."""
        return "".join(self.stream(pieces))

    def stream(self, pieces: Iterable[bytes]) -> Iterator[str]:
        """Yield the text of the document, which does not depend on where its pieces end."""
        end, has_text = "", False
        for section in self._sections(pieces):
            # The dots keep the white space at both ends, which may be inside a block.
            text = " ".join(f".{end}{self.clean(section)}.".split())[1:-1]
            body = text.rstrip(" \0\1")
            end = text[len(body) :]  # which is written only before more text
            end = BLOCK if BLOCK in end else LINE if LINE in end else end[:1]
            first, *rest = body.split(BLOCK)
            blocks = [first.rstrip(" \1"), *filter(None, (block.strip(" \1") for block in rest))]
            text = "\n\n".join(blocks).replace(" \1", LINE).replace("\1 ", LINE).replace(LINE, "\n")
            yield text if has_text else text.lstrip()
            has_text = has_text or bool(text)

    def _sections(self, pieces: Iterable[bytes]) -> Iterator[str]:
        """Yield the marked text, cut at ends of words that only the text itself decides."""
        rest = ""
        for piece in pieces:
            rest += self._parse(piece, is_last=False)
            while len(rest) > SECTION_CHARACTERS:
                found = _last_word_end.match(rest, 0, SECTION_CHARACTERS)
                size = found.end() if found else SECTION_CHARACTERS
                yield rest[:size]
                rest = rest[size:]
        yield rest + self._parse(b"", is_last=True)

    def _parse(self, data: bytes, *, is_last: bool) -> str:
        try:
            self.parser.Parse(data, is_last)
        except expat.ExpatError as error:
            if "amplification" in str(error):
                raise Refusal("over the limit of the expansion of entities") from error
            raise Refusal(f"not well-formed XML ({error})") from error
        text = "".join(self._output)
        self._output.clear()
        return text
