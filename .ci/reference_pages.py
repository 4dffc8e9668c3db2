"""Hook of MkDocs that fills `api.md` from the docstrings, and `commands.md` from the parsers.

The API is parsed by the code that lists the public names of a release, so both have the same names.
mkdocstrings would miss constants that are assigned together, and the constructor of a `Record`.
"""

from __future__ import annotations

import ast
import logging
import re
import sys
from argparse import SUPPRESS, Action, ArgumentParser, _AppendAction
from collections.abc import Iterator
from inspect import cleandoc
from pathlib import Path

from mkdocs.structure.pages import Page

from engine_cmd import main as program
from engine_cmd.command_tree import Command, CommandTree, with_modes

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from public_api import generate as public_api

log = logging.getLogger("mkdocs.reference_pages")
Function = public_api.Function
SIGNATURE_COLUMNS = 88


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Append the generated text to the written introduction."""
    if page.file.src_uri == "api.md":
        return "\n\n".join([markdown, *ApiPage().blocks()])
    if page.file.src_uri == "commands.md":
        return "\n\n".join([markdown, *command_blocks()])
    return markdown


def required_prose(subject: str, text: str) -> str:
    """Return `prose`; without a text, log a warning, which fails `make docs`."""
    if not text:
        log.warning("%s has no description: add a docstring or a help text.", subject)
    return prose(text)


def prose(text: str) -> str:
    """Return a docstring or a help text as Markdown, with links for the pages that it names."""

    def convert(found: re.Match[str]) -> str:
        if page := found["page"]:
            return f"[{page}]({page})"
        return found["code"] or f"&#{ord(found[0])};"

    page = r"`?docs/(?P<page>[\w/-]+\.md(#[\w-]+)?)`?"
    code = r"(?P<code>(?<=\n\n)( {4}.*\n?)+|```[^`]+```|`[^`]+`|^ *\* |(?<!\S)\*\w[\w ]*\*)"
    return re.sub(f"(?m){page}|{code}|[<*|[]", convert, text.replace("::\n", ":\n"))


def code_block(text: str) -> str:
    return f"```\n{text.rstrip()}\n```"


def table(subject: str, rows: list[tuple[str, str]]) -> str:
    """Return a table of names and their descriptions, or "" if there are none."""
    lines = [f"| {name} | {' '.join(text.split())} |" for name, text in rows]
    return "\n".join([f"| {subject} | description |", "|---|---|", *lines]) if rows else ""


# --- Python API ----------------------------------------------------------------------------------


def signature(name: str, node: Function) -> str:
    """Return how a function is called, without `self`."""
    if public_api.is_property(node):
        return f"{name}: {ast.unparse(node.returns)}"
    args, show = node.args, ast.unparse
    positional = args.posonlyargs + args.args
    defaults = dict(zip(reversed(positional), reversed(args.defaults), strict=False))
    defaults |= dict(zip(args.kwonlyargs, args.kw_defaults, strict=True))

    def parameter(arg: ast.arg) -> str:
        return f"{show(arg)} = {show(defaults[arg])}" if defaults.get(arg) else show(arg)

    words = [parameter(arg) for arg in positional if show(arg) not in ("self", "cls")]
    words += [f"*{show(args.vararg)}"] if args.vararg else ["*"] * bool(args.kwonlyargs)
    words += map(parameter, args.kwonlyargs)
    words += [f"**{show(args.kwarg)}"] if args.kwarg else []
    name = f"async {name}" if isinstance(node, ast.AsyncFunctionDef) else name
    return call(name, words, "" if node.name == "__init__" else f" -> {show(node.returns)}")


def call(name: str, parameters: list[str], result: str = "") -> str:
    """Return a signature on one line if it fits, and otherwise with a line for each parameter."""
    if len(line := f"{name}({', '.join(parameters)}){result}") <= SIGNATURE_COLUMNS:
        return line
    return "\n".join([f"{name}(", *(f"    {one}," for one in parameters), f"){result}"])


def docstring(node: ast.AST, scope: ast.AST) -> str:
    """Return the docstring of a definition in a module or class.

    That of a variable follows its assignment, or is the argument of its descriptor. Constants of a
    module on consecutive lines share one.
    """
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return ast.get_docstring(node) or ""
        case ast.Assign(value=ast.Call(ast.Name("_InputAttribute"), [ast.Constant(text)])):
            return text
    by_line = {one.lineno: one for one in ast.walk(scope) if isinstance(one, ast.stmt)}
    match by_line.get(by_line.get(node.lineno, node).end_lineno + 1):
        case ast.Expr(ast.Constant(str(text))):
            return cleandoc(text)
        case ast.Assign() | ast.AnnAssign() as following if isinstance(scope, ast.Module):
            return docstring(following, scope)
    return ""


def variable(name: str, node: ast.AST) -> str:
    """Return a variable with its type, and with its value if that is a plain one."""
    if isinstance(node, ast.AnnAssign):
        name += ": " + re.sub(r"^ClassVar\[(.*)\]$", r"\1", ast.unparse(node.annotation))
    is_single = len(public_api.defined_names(node)) == 1
    if is_single and node.value and not re.search(r"\w\(|\*\*", value := ast.unparse(node.value)):
        name += f" = {value}"
    return name


class ApiPage:
    """The Markdown of all public names. The anchor of each is its full name."""

    def __init__(self) -> None:
        self._release = release = public_api.read_working_tree()
        self._modules = {
            module: {name: release.definition(module, name) for name in sorted(names)}
            for module, names in release.declared().items()
        }
        self._anchors = {
            node: f"{module}.{name}"
            for module, definitions in self._modules.items()
            for name, (_, node) in definitions.items()
        }

    def blocks(self) -> Iterator[str]:
        for module, definitions in self._modules.items():
            sections, links, constants = [], [], {}
            for name, (home, node) in definitions.items():
                anchor = f"{module}.{name}"
                text = required_prose(anchor, docstring(node, self._release.modules[home]))
                if not isinstance(node, Function | ast.ClassDef):
                    cell = f"`{variable(name, node)}`{{#{anchor}}}"
                    constants.setdefault(text, []).append(cell)
                    continue
                links.append(f"[{name}](#{anchor})")
                sections.append(f"### {name} {{#{anchor}}}")
                if isinstance(node, Function):
                    sections += code_block(signature(name, node)), text
                else:
                    sections += self._class(anchor, self._release.lineage(home, node), text)
            yield from (f"## {module} {{#{module}}}", ", ".join(links) * (len(links) > 1))
            yield from sections
            if constants:
                yield "### Constants and types"
                yield table("name", [(", ".join(names), text) for text, names in constants.items()])

    def _class(self, anchor: str, lineage: list[ast.ClassDef], text: str) -> Iterator[str]:
        """Describe the last class of a lineage. Members of a public base are links to that."""
        *bases, cls = lineage
        members = public_api.members(lineage)
        if public_api.is_record(cls):
            fields = [name for name, node in members.items() if isinstance(node, ast.AnnAssign)]
            yield code_block(call(cls.name, [variable(name, members[name]) for name in fields]))
        elif constructor := members.get("__init__"):
            yield code_block(signature(cls.name, constructor))
            text += "\n\n" + prose(docstring(constructor, cls))
        yield text
        public = [base for base in reversed(bases) if base in self._anchors]
        inherited: dict[ast.ClassDef, list[str]] = {base: [] for base in public}
        of_base = {base: public_api.members(lineage[: lineage.index(base) + 1]) for base in public}
        own = [(one, public_api.members([one])) for one in reversed(lineage)]
        described, plain, methods = [], [], []
        for name, node in members.items():
            if name.startswith("_"):
                continue
            label = f"{{#{anchor}.{name}}}"
            texts = (docstring(found[name], one) for one, found in own if name in found)
            text = next(filter(None, texts), "")
            if owners := [base for base in public if of_base[base].get(name) is node]:
                target = self._anchors[owners[-1]]
                inherited[owners[-1]].append(f"[{name}](#{target}.{name}){label}")
            elif isinstance(node, Function):
                methods += f"#### {cls.name}.{name} {label}", code_block(signature(name, node))
                methods.append(required_prose(f"{anchor}.{name}", text))
            elif "\n\n" in text:  # a cell of the table holds only one paragraph
                methods += f"#### {cls.name}.{name} {label}", code_block(variable(name, node))
                methods.append(prose(text))
            elif text:
                described.append((f"`{variable(name, node)}`{label}", prose(text)))
            else:
                plain.append(f"`{variable(name, node)}`{label}")
        for base, names in inherited.items():
            listed = f", from which it inherits {', '.join(names)}" if names else ""
            yield f"It is a subclass of [{base.name}](#{self._anchors[base]}){listed}."
        yield f"Attributes: {', '.join(plain)}." if plain else ""
        yield table("attribute", described)
        yield from methods


# --- commands ------------------------------------------------------------------------------------


def command_blocks(command: Command = ()) -> Iterator[str]:
    """Yield the Markdown of a command and of all commands below it."""
    subject = CommandTree(program.VERBS, program.dispatch).describe(command)
    if command:
        yield f"{'#' * (len(command) + 1)} engine {' '.join(command)}"
    if isinstance(subject, ArgumentParser):
        yield from parser_blocks(subject)
        for mode in with_modes(subject)[1:]:
            yield f"{'#' * (len(command) + 2)} {mode.prog}"
            yield from parser_blocks(mode)
        return
    prefix = "-".join(["engine", *command])
    yield table("command", [(f"[{v}](#{prefix}-{v})", prose(text)) for v, text in subject.items()])
    for verb in subject:
        yield from command_blocks((*command, verb))


def parser_blocks(parser: ArgumentParser) -> Iterator[str]:
    parser.color = False  # from Python 3.14 on, the usage has colors on a terminal
    yield from help_paragraphs(parser.description)
    yield code_block(parser.format_usage())
    shown = [one for one in parser._actions if one.help != SUPPRESS and one.dest != "help"]
    yield table("argument", [flag_row(one) for one in shown if one.help or one.option_strings])
    yield from help_paragraphs(parser.epilog)


def help_paragraphs(text: str | None) -> Iterator[str]:
    """Yield the paragraphs of a help text; those with indented lines keep their layout."""
    for paragraph in (text or "").split("\n\n"):
        yield code_block(paragraph) if re.search("(?m)^  ", paragraph) else prose(paragraph)


def flag_row(action: Action) -> tuple[str, str]:
    """Return a flag with its value, and its help with what only the parser knows."""
    value = "" if action.nargs == 0 else action.metavar or action.dest.upper()
    names = [f"{flag} {value}".strip() for flag in action.option_strings or [""]]
    text = required_prose(names[0], (action.help or "") % vars(action))
    if any(str(choice) not in text for choice in action.choices or ()):
        text += "; one of " + ", ".join(f"`{choice}`" for choice in action.choices)
    if isinstance(action, _AppendAction) and "repeat" not in text:
        text += "; repeatable"
    return ", ".join(f"`{name}`" for name in names), text
