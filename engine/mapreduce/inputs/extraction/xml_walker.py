"""`Walker`: collects the text of an XML document with expat. It never opens external entities or
DTDs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from html.entities import html5
from xml.parsers import expat

from engine.mapreduce.inputs.extraction.kinds import Refusal
from engine.mapreduce.inputs.extraction.namespaces import usual_name
from engine.mapreduce.inputs.extraction.note_marks import RAISED, RAISED_END, separate_marks
from engine.record import Record

DEPTH_MAX = 1000
SECTION_CHARACTERS = 1 << 20
"""The extracted text is post-processed in sections of at most this many characters."""
TEXT_CHARACTERS_MAX = 4 << 20
"""The text between two tags is handled as a whole if it has at most this many characters."""
BLOCK, LINE = "\0", "\1"
"""Internal markers for the end of a paragraph and of a line. They survive the normalization of
white space, and cannot occur in XML."""
_last_word_end = re.compile(r".*[\w.](?=[\s\0\1]++\w)", re.DOTALL)
_superscript = re.compile(f"{RAISED}[^{RAISED_END}]{{0,1000}}+")
_control = re.compile("[\0-\x08]")


class Vocabulary(Record):
    """Says how a `Walker` treats the elements of one XML format. The elements of office documents
    have their `usual_name`, and all others are named without a prefix."""

    blocks: frozenset[str]
    skipped: frozenset[str]
    """Elements that are left out with their content."""
    characters: dict[str, str]
    """Maps each element that represents one character, such as `tab` or `br`, to the text that is
    written for it."""
    with_text: frozenset[str] | None = None
    """If not None, text is collected only directly inside these elements."""
    is_office: bool = False


def names(text: str) -> frozenset[str]:
    """Return the set of element names in a string that separates them by spaces."""
    return frozenset(text.split())


def attribute(attributes: dict[str, str], name: str, default: str = "") -> str:
    """Return the value of the attribute `name` of an office document's element, whatever
    namespace it has, or `default`."""
    for key, value in attributes.items():
        if key[key.rfind("}") + 1 :] == name:
            return value
    return default


def mask(pattern: re.Pattern[str], text: str) -> str:
    """Replace each character of the matches of a pattern by "*"."""
    return pattern.sub(lambda found: "*" * len(found[0]), text)


class Walker:
    """Collects the text of one XML document. Subclasses override `enter` and `leave` to handle the
    elements and attributes of their format."""

    def __init__(self, vocabulary: Vocabulary, encoding: str | None = None) -> None:
        self._blocks, self._skipped, self._characters, self._with_text, self._is_office = vocabulary
        self.parts = self._output = list[str]()
        """The list to which collected text is appended. A subclass may replace it temporarily, to
        capture the text of one element."""
        self.open = [("", "")]
        """Stack of the open elements, each as (name, text to write when it ends). The first entry
        stands for the document itself."""
        self._skipped_depth = 0
        self._pending: list[str] = []
        """The text since the last tag."""
        self.is_continued = False
        """True if `write` has already received the beginning of the text since the last tag."""
        self.parser = parser = expat.ParserCreate(encoding, "}" if self._is_office else None)
        parser.buffer_text = True
        parser.UseForeignDTD()  # so that an entity such as &nbsp; is not an error
        parser.StartElementHandler, parser.EndElementHandler = self._on_start, self._on_end
        parser.CharacterDataHandler = self._pending.append
        parser.SkippedEntityHandler = lambda name, _: self._pending.append(
            html5.get(f"{name};", " ")
        )

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        """Handle a start tag. Return the text to write at the matching end tag, or None to skip the
        element with all its content."""
        if name in self._blocks:
            self.parts.append(BLOCK)
            return BLOCK
        if name in self._characters:
            self.parts.append(self._characters[name].replace("\n", LINE))
        return ""

    def leave(self, name: str) -> None:
        """Handle the end tag of an element that `enter` has not skipped."""

    def write(self, text: str) -> None:
        """Add text that the parser has found in the innermost open element."""
        self.parts.append(text)

    def insert(self, text: str) -> None:
        """Add the already extracted text of an embedded document, as separate paragraphs."""
        if text:
            marked = _control.sub(" ", text).replace("\n\n", BLOCK).replace("\n", LINE)
            self.parts += (BLOCK, marked, BLOCK)

    def clean(self, section: str) -> str:
        """Post-process a section of the collected text: replace its internal markers, such as those
        around superscript. The markers `BLOCK` and `LINE` must stay."""
        return separate_marks(section)

    def masked(self, text: str) -> str:
        """Return the collected text with "*" for each character at which no section may end."""
        return mask(_superscript, text)

    def _on_start(self, name: str, attributes: dict[str, str]) -> None:
        if self._pending:
            self._write_pending()
        if len(self.open) > DEPTH_MAX:
            raise Refusal(f"over the limit of {DEPTH_MAX:,} elements inside each other")
        name = usual_name(name) if self._is_office else name[name.find(":") + 1 :]
        if self._is_office and len(self.open) == 1 and ":" not in name:
            raise Refusal(f"in an unknown version of its format (its XML begins with {name:.100})")
        is_skipped = self._skipped_depth or name in self._skipped
        closing = None if is_skipped else self.enter(name, attributes)
        if closing is None:
            self._skipped_depth += 1
        self.open.append((name, closing or ""))

    def _on_end(self, _: str) -> None:
        if self._pending:
            self._write_pending()
        name, closing = self.open.pop()
        if self._skipped_depth:
            self._skipped_depth -= 1
            return
        if closing:
            self.parts.append(closing)
        self.leave(name)

    def _write_pending(self) -> None:
        has_text = self._with_text is None or self.open[-1][0] in self._with_text
        if has_text and not self._skipped_depth:
            self.write("".join(self._pending))
        self._pending.clear()
        self.is_continued = False

    def read(self, pieces: Iterable[bytes]) -> str:
        """Parse an XML document from `pieces` of its bytes, and return its whole text. Raises
        Refusal if it cannot be parsed. This method does not limit time or memory, so the caller
        must."""
        return "".join(self.stream(pieces))

    def stream(self, pieces: Iterable[bytes]) -> Iterator[str]:
        """Parse a document from `pieces` of its bytes, and yield its text incrementally. The text
        is the same however the bytes are cut into pieces."""
        end, has_text = "", False
        for section in self._sections(pieces):
            # The dots keep the white space at both ends, which may be inside a block.
            text = " ".join(f".{end}{self.clean(section)}.".split())[1:-1]
            body = text.rstrip(" \0\1")
            end = text[len(body) :]  # which is written only before more text
            if BLOCK in end:
                end = BLOCK
            elif LINE in end:
                end = LINE
            else:
                end = end[:1]
            first, *rest = body.split(BLOCK)
            blocks = [first.rstrip(" \1"), *filter(None, (block.strip(" \1") for block in rest))]
            text = "\n\n".join(blocks).replace(" \1", LINE).replace("\1 ", LINE).replace(LINE, "\n")
            yield text if has_text else text.lstrip()
            has_text = has_text or bool(text)

    def _sections(self, pieces: Iterable[bytes]) -> Iterator[str]:
        """Parse a document, and yield the collected text in sections, still with its markers.
        Sections end at word boundaries that depend only on the text, and not on the sizes of
        `pieces`."""
        rest = ""
        for piece in pieces:
            rest += self._parse(piece, is_last=False)
            while len(rest) > SECTION_CHARACTERS:
                found = _last_word_end.match(self.masked(rest[:SECTION_CHARACTERS]))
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
        if sum(map(len, self._pending)) > TEXT_CHARACTERS_MAX:
            self._write_pending()
            self._pending.append("")  # so that the next tag ends this text
            self.is_continued = True
        text = "".join(self._output)
        self._output.clear()
        return text
