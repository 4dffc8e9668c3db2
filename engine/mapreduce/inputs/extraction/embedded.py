"""`Embedded`: reads the documents inside a document, and reports those that it cannot read."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.extraction import charsets, kinds
from engine.mapreduce.inputs.extraction.kinds import KINDS, PartialText, Refusal
from engine.mapreduce.inputs.extraction.process import function_of
from engine.mapreduce.inputs.extraction.zipped import Package
from engine.mapreduce.inputs.input_files import HEAD_BYTES

NESTING_MAX = 4
_NESTING_KINDS = ("docx", "odt", "pptx")
"""The kinds of documents that can embed further documents. Their extracting functions get the outer
document's `Embedded` as an extra argument."""
_WITHOUT_WORDS = (
    *("Equation.", "ChemDraw", "Excel.Chart", "MSGraph.", "Origin", "Prism"),
    *("PBrush", "Paint.", "MSPhotoEd", "Photoshop.", "CorelDRAW.", "Word.Picture", "TCLayout."),
)
"""Prefixes of the `ProgID` of embedded objects that are formulas, plots or pictures."""


class Embedded:
    """Reads the files that are embedded in one zip-based document, such as docx, and records those
    that it cannot read. Their unpacked sizes count towards the limit of the outermost document."""

    def __init__(self, package: Package, option: str, outer: Embedded | None = None) -> None:
        self._package, self._option = package, option
        self._outermost: Package = outer._outermost if outer else package
        self._depth: int = outer._depth + 1 if outer else 1
        self._texts: dict[str, str] = {}
        self._faults: dict[str, str] = {}
        """For each embedded file that was left out, by name, a sentence that says why."""

    def text_of(self, name: str, read: Callable[[str], str] | None = None) -> str:
        """Return the text of the embedded file `name`, or "" if it cannot be read. The result is
        cached.

        `read(name)` extracts the text. By default, the file is read as a complete document of
        whatever kind it has.
        """
        with self.optional(name):
            if name in self._texts:
                self._outermost.charge(len(self._texts[name]))
            else:
                self._texts[name] = ""  # which stays if the part cannot be read
                self._texts[name] = (read or self._read_document)(name)
            return self._texts[name]
        return ""

    def related_text(
        self,
        relations: dict[str, dict[str, str]],
        key: str,
        program: str,
        read: Callable[[str], str] | None = None,
    ) -> str:
        """Return the text of the file to which the relationship `key` of an Office Open XML
        document points, like `text_of`. `program` is the `ProgID` of an embedded object."""
        if not key or program.startswith(_WITHOUT_WORDS):
            return ""
        if (relation := relations.get(key)) is None:
            self.leave_out(key, "missing")
        elif relation.get("TargetMode") == "External":
            self.leave_out(relation.get("Target", key), "a link to another file")
        else:
            return self.text_of(relation["Target"], read)
        return ""

    @contextmanager
    def optional(self, name: str) -> Iterator[None]:
        """Catch an error that the `with` block raises while it reads the embedded file `name`, and
        record that the file is left out."""
        try:
            yield
        except Refusal as error:
            self.leave_out(name, str(error))
        except MemoryError, ImportError:
            raise
        except Exception as error:  # libraries have many errors for bad data
            self.leave_out(name, f"damaged ({str(error) or type(error).__name__:.100})")

    def leave_out(self, name: str, reason: str) -> None:
        """Record that the embedded file `name` was not read. `reason` completes the sentence "its
        part NAME is …"."""
        self._faults.setdefault(name, f"its part {name:.100} is {reason}")

    def result(self, text: str) -> str | PartialText:
        """Return `text` unchanged, or as a `PartialText` if embedded files were left out."""
        if not self._faults:
            return text
        first, *others = self._faults.values()
        more = f", and {len(others):,} more cannot be read" if others else ""
        return PartialText(text, f"partly unreadable, since {first}{more}")

    def _read_document(self, name: str) -> str:
        if self._depth > NESTING_MAX:
            raise Refusal(f"over the limit of {NESTING_MAX} documents inside each other")
        data = self._package.read(name)
        if not (kind := _kind_of(name, data)):
            return charsets.to_utf8(data, self._option).decode()
        if package := kinds.missing_package(kind):
            raise Refusal(f"{kind}, which needs the package {package} of the extra text")
        if len(data) > KINDS[kind].bytes_max:
            raise Refusal(KINDS[kind].too_large)
        if data.startswith(file_types.ZIP):
            self._outermost.charge(Package(data).unpacked_size())
        context = (self,) if kind in _NESTING_KINDS else ()
        text = function_of(KINDS[kind].extract)(data, self._option, *context)
        if isinstance(text, PartialText):
            self.leave_out(name, text.reason)
            text = text.text
        return text if isinstance(text, str) else str(text, "utf-8", "replace")


def _kind_of(name: str, data: bytes) -> str:
    """Return the kind of an embedded file, such as "docx", or "" for plain text. Raises Refusal if
    its format is not supported."""
    if data.startswith(file_types.ZIP) and Package(data).main_part("").startswith("word/"):
        return "docx"
    kind = kinds.kind_of(name, data)
    head = charsets.to_utf8(data[:HEAD_BYTES], "")
    if not kind and file_types.is_plain_text(head):
        is_fragment = head.lstrip().startswith(b"<") and not name.endswith(".txt")
        return kinds.HTML if is_fragment else ""
    # XML is Word's own format here, whose runs the general reader would take for words.
    if kind not in KINDS or KINDS[kind].cut or kind == kinds.XML:
        raise Refusal("in an unsupported format")
    return kind
