"""Write `docs/api.md` from the docstrings, and `docs/commands.md` from the parsers.

    reference_pages.py            replace the generated part of both pages
    reference_pages.py --check    change nothing, and fail if a page is stale

The pages are committed, so their Markdown must work both on GitHub and in MkDocs. They use lists
instead of tables, because the two disagree on how a `|` is written in a cell.

`public_api.toml` lists the names of the API. mkdocstrings would miss constants that are assigned
together, and the constructor of a `Record`.
"""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from argparse import SUPPRESS, Action, ArgumentParser, HelpFormatter, _AppendAction
from collections.abc import Iterable, Iterator
from inspect import cleandoc
from pathlib import Path

from source_names import Function, Source, defined_names, is_property, is_record, members

from engine_cmd import main as program
from engine_cmd.command_tree import Command, CommandTree, with_modes

ROOT = Path(__file__).resolve().parents[1]
PUBLIC_API = tomllib.loads((ROOT / ".ci/public_api.toml").read_text())
SIGNATURE_COLUMNS = 88
MARKER = "<!-- `make references` writes the rest of this page: edit the source instead. -->"
undescribed: list[str] = []
"""The public names and flags that were found to have no docstring or help text."""


def required_prose(subject: str, text: str) -> str:
    """Return `prose(text)`. If the text is empty, add the subject to `undescribed`."""
    if not text:
        undescribed.append(subject)
    return prose(text)


def prose(text: str) -> str:
    """Return a docstring or a help text as Markdown, with links for the pages that it names."""

    def convert(found: re.Match[str]) -> str:
        if page := found["page"]:
            return f"[{page}]({page})"
        if found["code"]:
            return found["code"]
        return "&lt;" if found[0] == "<" else f"\\{found[0]}"

    page = r"`?docs/(?P<page>[\w/-]+\.md(#[\w-]+)?)`?"
    code = r"(?P<code>(?<=\n\n)( {4}.*\n?)+|```[^`]+```|`[^`]+`|^ *\* |(?<!\S)\*+\w[\w ]*\*+)"
    special = r"[<*\\]|\[(?=[^\]]*\][(\[])|(?<!\w)_"
    return re.sub(f"(?m){page}|{code}|{special}", convert, text.replace("::\n", ":\n"))


def code_block(text: str) -> str:
    return f"```\n{text.rstrip()}\n```"


def described_list(items: Iterable[tuple[str, str]]) -> str:
    """Return a list with a line for each pair of a name and its description, which may be ""."""
    lines = [f"* {name}: {' '.join(text.split())}" if text else f"* {name}" for name, text in items]
    return "\n".join(lines)


def link(text: str, heading: str) -> str:
    """Return a link to a heading on the same page."""
    anchor = re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")
    return f"[{text}](#{anchor})"


# --- Python API ----------------------------------------------------------------------------------


def signature(name: str, node: Function) -> str:
    """Return how a function is called, without `self`."""
    if is_property(node):
        return f"{name}: {ast.unparse(node.returns)}"
    args, show = node.args, ast.unparse
    positional = args.posonlyargs + args.args
    defaults = dict(zip(reversed(positional), reversed(args.defaults), strict=False))
    defaults |= dict(zip(args.kwonlyargs, args.kw_defaults, strict=True))

    def parameter(arg: ast.arg) -> str:
        return f"{show(arg)} = {show(defaults[arg])}" if defaults.get(arg) else show(arg)

    words = [parameter(arg) for arg in positional if show(arg) not in ("self", "cls")]
    if args.vararg:
        words.append(f"*{show(args.vararg)}")
    elif args.kwonlyargs:
        words.append("*")
    words += map(parameter, args.kwonlyargs)
    if args.kwarg:
        words.append(f"**{show(args.kwarg)}")
    name = f"async {name}" if isinstance(node, ast.AsyncFunctionDef) else name
    return call(name, words, "" if node.name == "__init__" else f" -> {show(node.returns)}")


def call(name: str, parameters: list[str], result: str = "") -> str:
    """Return a signature on one line if it fits, and otherwise with a line for each parameter."""
    if len(line := f"{name}({', '.join(parameters)}){result}") <= SIGNATURE_COLUMNS:
        return line
    return "\n".join([f"{name}(", *(f"    {one}," for one in parameters), f"){result}"])


def docstring(node: ast.AST, scope: ast.AST) -> str:
    """Return the docstring of a definition in a module or class.

    The docstring of a variable follows its assignment, or is the argument of its descriptor.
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
    return ""


def variable(name: str, node: ast.AST) -> str:
    """Return a variable with its type, and with its value if that is a plain one."""
    if isinstance(node, ast.AnnAssign):
        name += ": " + re.sub(r"^ClassVar\[(.*)\]$", r"\1", ast.unparse(node.annotation))
    is_single = len(defined_names(node)) == 1
    if is_single and node.value and not re.search(r"\w\(|\*\*", value := ast.unparse(node.value)):
        name += f" = {value}"
    return name


def heading_of(module: str, name: str, node: ast.AST) -> str:
    """Return the heading of a class or function. Anchors ignore case, so the word `class` keeps
    `Count` apart from `count`."""
    return f"class {module}.{name}" if isinstance(node, ast.ClassDef) else f"{module}.{name}"


class ApiPage:
    """The Markdown of all public names, by module."""

    def __init__(self) -> None:
        self._source = Source(ROOT)
        self._modules = {
            module: {name: self._source.definition(module, name) for name in names.split()}
            for module, names in PUBLIC_API["names"].items()
        }
        self._headings = {
            node: heading_of(module, name, node)
            for module, definitions in self._modules.items()
            for name, (_, node) in definitions.items()
        }

    def blocks(self) -> Iterator[str]:
        yield described_list((link(module, module), "") for module in self._modules)
        for module in self._modules:
            yield from self._module(module)

    def _module(self, module: str) -> Iterator[str]:
        sections, links, constants = [], [], {}
        for name, (home, node) in self._modules[module].items():
            text = required_prose(f"{module}.{name}", docstring(node, self._source.tree(home)))
            if not isinstance(node, Function | ast.ClassDef):
                constants.setdefault(text, []).append(f"`{variable(name, node)}`")
                continue
            heading = heading_of(module, name, node)
            links.append(link(name, heading))
            sections.append(f"### {heading}")
            if isinstance(node, Function):
                sections += code_block(signature(name, node)), text
            else:
                sections += self._class(f"{module}.{name}", self._source.lineage(home, node), text)
        yield f"## {module}"
        if len(links) > 1:
            yield ", ".join(links)
        yield from sections
        if constants:
            yield f"### Constants and types of {module}"
            yield described_list((", ".join(names), text) for text, names in constants.items())

    def _class(self, full_name: str, lineage: list[ast.ClassDef], text: str) -> Iterator[str]:
        """Describe the last class of `lineage`, which lists its base classes before it. Members
        that it inherits from a public class are only named, with a link to that class."""
        *bases, cls = lineage
        internal = " ".join(PUBLIC_API["internal"].get(one.name, "") for one in lineage).split()
        shown = {name: node for name, node in members(lineage).items() if name not in internal}
        if is_record(cls):
            fields = [name for name, node in shown.items() if isinstance(node, ast.AnnAssign)]
            yield code_block(call(cls.name, [variable(name, shown[name]) for name in fields]))
        elif constructor := shown.get("__init__"):
            yield code_block(signature(cls.name, constructor))
            text += "\n\n" + prose(docstring(constructor, cls))
        yield text
        public = [base for base in reversed(bases) if base in self._headings]
        inherited: dict[ast.ClassDef, list[str]] = {base: [] for base in public}
        of_base = {base: members(lineage[: lineage.index(base) + 1]) for base in public}
        own = [(one, members([one])) for one in reversed(lineage)]
        attributes, sections = [], []
        for name, node in shown.items():
            if name.startswith("_"):
                continue
            texts = (docstring(found[name], one) for one, found in own if name in found)
            text = next(filter(None, texts), "")
            if owners := [base for base in public if of_base[base].get(name) is node]:
                inherited[owners[-1]].append(f"`{name}`")
            elif isinstance(node, Function):
                sections += f"#### {cls.name}.{name}", code_block(signature(name, node))
                sections.append(required_prose(f"{full_name}.{name}", text))
            elif "\n\n" in text:  # an item of the list holds only one paragraph
                sections += f"#### {cls.name}.{name}", code_block(variable(name, node)), prose(text)
            else:
                attributes.append((f"`{variable(name, node)}`", prose(text)))
        for base, names in inherited.items():
            listed = f", from which it inherits {', '.join(names)}" if names else ""
            yield f"`{cls.name}` is a subclass of {link(base.name, self._headings[base])}{listed}."
        if attributes:
            yield "Attributes:"
            yield described_list(attributes)
        yield from sections


# --- commands ------------------------------------------------------------------------------------


def command_blocks(command: Command = ()) -> Iterator[str]:
    """Yield the Markdown of a command and of all commands below it."""
    subject = CommandTree(program.VERBS, program.dispatch).describe(command)
    name = " ".join(["engine", *command])
    if command:
        yield f"{'#' * (len(command) + 1)} {name}"
    if isinstance(subject, ArgumentParser):
        yield from parser_blocks(subject)
        for mode in with_modes(subject)[1:]:
            yield f"{'#' * (len(command) + 2)} {mode.prog}"
            yield from parser_blocks(mode)
        return
    yield described_list((link(verb, f"{name} {verb}"), prose(subject[verb])) for verb in subject)
    for verb in subject:
        yield from command_blocks((*command, verb))


def parser_blocks(parser: ArgumentParser) -> Iterator[str]:
    shown = [one for one in parser._actions if one.help != SUPPRESS and one.dest != "help"]
    yield from help_paragraphs(parser.description)
    yield code_block(usage(parser, shown))
    yield described_list(flag_item(parser, one) for one in shown if one.help or one.option_strings)
    yield from help_paragraphs(parser.epilog)


def usage(parser: ArgumentParser, actions: list[Action]) -> str:
    """Return a command with its required and positional arguments. `format_usage` would repeat all
    options, in a layout that depends on the terminal and on the version of Python."""
    if parser.usage:
        return "\n".join(map(str.strip, (parser.usage % {"prog": parser.prog}).splitlines()))
    words = [parser.prog]
    for action in actions:
        if not action.option_strings:
            words.append(HelpFormatter(parser.prog)._format_args(action, action.dest))
    words += [spellings(one)[0] for one in actions if one.option_strings and one.required]
    if any(one.option_strings and not one.required for one in actions):
        words.append("[OPTION …]")
    return " ".join(words)


def help_paragraphs(text: str | None) -> Iterator[str]:
    """Yield the paragraphs of a help text; those with indented lines keep their layout."""
    for paragraph in (text or "").split("\n\n"):
        if re.search("(?m)^  |^usage: ", paragraph):
            yield code_block(paragraph)
        else:
            yield prose(paragraph)


def spellings(action: Action) -> list[str]:
    """Return each name of a flag with its value, such as `--out FILE`, or a positional argument."""
    value = "" if action.nargs == 0 else action.metavar or action.dest.upper()
    return [f"{flag} {value}".strip() for flag in action.option_strings or [""]]


def flag_item(parser: ArgumentParser, action: Action) -> tuple[str, str]:
    """Return the names of a flag and its help. Add the choices, whether the flag may be repeated,
    and the flags that it excludes, unless the help has them."""
    names = spellings(action)
    text = required_prose(f"{parser.prog} {names[0]}", (action.help or "") % vars(action))
    if any(str(choice) not in text for choice in action.choices or ()):
        text += "; one of " + ", ".join(f"`{choice}`" for choice in action.choices)
    if isinstance(action, _AppendAction) and "repeat" not in text:
        text += "; repeatable"
    excluded = [
        f"`{other.option_strings[0]}`"
        for group in parser._mutually_exclusive_groups
        if action in group._group_actions
        for other in group._group_actions
        if other is not action and other.option_strings and other.help != SUPPRESS
        if other.option_strings[0] not in text
    ]
    if excluded:
        text += "; not with " + " or ".join(excluded)
    return ", ".join(f"`{name}`" for name in names), text


# --- pages ---------------------------------------------------------------------------------------


def main(only_check: bool) -> int:
    errors = []
    for name, blocks in (("api.md", ApiPage().blocks()), ("commands.md", command_blocks())):
        page = ROOT / "docs" / name
        old = page.read_text("utf-8")
        introduction = old.partition(MARKER)[0].strip()
        parts = [introduction, MARKER, *(block.strip("\n") for block in blocks)]
        new = "\n\n".join(filter(None, parts)) + "\n"
        if not only_check:
            page.write_text(new, "utf-8")
        elif new != old:
            errors.append(f"docs/{name} is stale: run `make references`, and commit the page.")
    errors += [f"{one} has no description: add a docstring or a help text." for one in undescribed]
    for error in errors:
        print(error, file=sys.stderr)
    return 1 if errors else 0


if __name__ == "__main__":
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit(__doc__)
    sys.exit(main(only_check=sys.argv[1:] == ["--check"]))
