"""`engine completion`: completion of verbs, flags, choices and files for bash, zsh and fish.

The shell scripts contain no list of commands. At each Tab they call `engine completion --line
LINE`, which consults the command's own parser. Its first line of output is `files` if file names
are valid at the cursor, and `words` otherwise. Each further line has a candidate, a tab and a
description.
"""

from __future__ import annotations

import shlex
from argparse import SUPPRESS, Action, ArgumentParser
from typing import NamedTuple

from engine.terminal import print_data
from engine_cmd.command_tree import Command, CommandTree, with_modes
from engine_cmd.flags import PATH_METAVARS, Parser
from engine_cmd.main import VERBS, dispatch

DESCRIPTION = """\
Print the script that completes verbs, flags, choices and files. Load it in the shell's start file:
  ~/.bashrc                    eval "$(engine completion bash)"
  ~/.zshrc, after compinit     eval "$(engine completion zsh)"
  ~/.config/fish/config.fish   engine completion fish | source
"""

SCRIPTS = {
    "bash": r"""_engine() {
    local kind word
    COMPREPLY=()
    {
        read -r kind
        while IFS=$'\t' read -r word _; do COMPREPLY+=("$word"); done
    } < <(command engine completion --line="${COMP_LINE:0:COMP_POINT}" 2> /dev/null)
    [[ $kind == files ]] || return 0
    compopt -o default
    local line=${COMP_LINE:0:COMP_POINT} file
    word=${line##* }
    if [[ $word == [^-]*[=:]* ]]; then  # bash begins a new word after these, as in day=1
        while IFS= read -r file; do
            printf -v file %q "$file$([[ -d $file ]] && echo /)"
            COMPREPLY+=("${file#"${word%"$2"}"}")
        done < <(compgen -f -- "$word")
        [[ ${COMPREPLY[0]} != */ ]] || compopt -o nospace
    fi
}
complete -F _engine engine
""",
    "zsh": r"""#compdef engine
_engine() {
    local -a lines candidates
    local line="${words[1,CURRENT-1]} ${QIPREFIX}${PREFIX}" result=1
    lines=("${(@f)$(command engine completion --line="$line" 2> /dev/null)}")
    candidates=("${(@)${(@)lines[2,-1]/$'\t'/:}%:}")
    compset -P 1 '--*='
    _describe engine candidates && result=0
    [[ $lines[1] == files ]] && _files && result=0
    return result
}
if [[ $funcstack[1] == _engine ]]; then _engine "$@"; else compdef _engine engine; fi
""",
    "fish": r"""function __engine_complete
    set -l line (commandline --current-process --cut-at-cursor | string collect)
    set -l lines (command engine completion --line="$line" 2> /dev/null)
    set -l token (commandline --current-token --cut-at-cursor)
    set -l flag (string match --regex -- '^--[^=]*=' "$token")
    for candidate in $lines[2..-1]
        echo "$flag$candidate"
    end
    if test "$lines[1]" = files
        complete --do-complete "__engine_command_without_completion $token"
    end
end
complete --command engine --erase
complete --command engine --no-files --arguments '(__engine_complete)'
""",
}
FILE_METAVARS = (*PATH_METAVARS, "APP", "INPUT", "HISTORY", "PUBLIC")


class Candidates(NamedTuple):
    """Completions for the word at the cursor. `words` maps each to its description, and `files`
    says whether file names are valid there too."""

    words: dict[str, str]
    files: bool = False

    def beginning_with(self, prefix: str) -> Candidates:
        words = {word: text for word, text in self.words.items() if word.startswith(prefix)}
        return Candidates(words, self.files)


def main(argv: list[str]) -> int:
    """Print the completion script for a shell, or with `--line` the completions for a command
    line."""
    parser = Parser(prog="engine completion", description=DESCRIPTION)
    parser.add_argument("shell", nargs="?", choices=SCRIPTS, help="the shell that will load it")
    parser.hidden_option("--line")
    flags = parser.parse_args(argv)
    if flags.line:
        found = complete(flags.line)
        print_data("files" if found.files else "words")
        for word, text in found.words.items():
            print_data(f"{word}\t{' '.join(text.split())}")
    elif flags.shell:
        print_data(SCRIPTS[flags.shell], end="")
    else:
        parser.error(f"name a shell: {', '.join(SCRIPTS)}")
    return 0


def complete(line: str) -> Candidates:
    """Return the candidates for the last word of a command line, which ends at the cursor."""
    *words, prefix = _split(line)
    tree = CommandTree(VERBS, dispatch)
    command: Command = ()
    subject = tree.describe(command)
    rest = words[1:]
    while isinstance(subject, dict):
        if not rest:
            verbs = {**subject, "help": "show the help of a verb"}
            flags = dict.fromkeys(["--help"] if command else ["--help", "--version"], "")
            return Candidates(flags if prefix.startswith("-") else verbs).beginning_with(prefix)
        verb = rest.pop(0)
        if verb in subject:
            command = (*command, verb)
            subject = tree.describe(command)
        elif verb != "help":
            return Candidates({})
    return _complete_argument(subject, rest, prefix)


def _split(line: str) -> list[str]:
    """Split an unfinished command line into words, as a shell would. The last word may be empty, or
    have an open quote."""
    for quote in ("", "'", '"'):
        try:
            *words, last = shlex.split(f"{line}.{quote}")  # the dot keeps an empty word
        except ValueError:
            continue
        return [*words, last[:-1]]
    return [line]


def _complete_argument(parser: ArgumentParser, words: list[str], prefix: str) -> Candidates:
    """Return the candidates for an argument of a verb, after the arguments `words`."""
    if "--" in words:  # a command with arguments of its own
        return Candidates({}, files=True)
    options: dict[str, Action] = {}
    for mode in with_modes(parser):
        for option in mode._actions:
            options |= {name: option for name in option.option_strings if name not in options}
    positionals = parser._get_positional_actions()
    pending: Action | None = None  # the option whose value comes next
    for word in words:
        if word.startswith("-") and word != "-":
            pending = options[word] if word in options and options[word].nargs != 0 else None
        elif pending is not None:
            pending = pending if pending.nargs == "+" else None
        elif positionals and positionals[0].nargs not in ("+", "*"):
            del positionals[0]
    name, equals, value = prefix.partition("=")
    if equals and name in options:
        return _values(options[name]).beginning_with(value)
    action = pending or next(iter(positionals), None)
    if action is not None and not prefix.startswith("-"):
        return _values(action).beginning_with(prefix)
    flags = {name: one.help or "" for name, one in options.items() if one.help != SUPPRESS}
    return Candidates(flags).beginning_with(prefix or "--")


def _values(action: Action) -> Candidates:
    """Return the candidates for the value of an option, or for a positional argument."""
    if action.metavar == "APP":
        from engine.mapreduce.apps import SUMMARIES

        return Candidates(SUMMARIES, files=True)
    if action.dest in ("output_format", "compress", "manifest"):  # the engine checks these
        from engine.mapreduce.outputs.output_committer import BESIDE, HIDDEN
        from engine.mapreduce.outputs.output_formats import COMPRESSIONS, FORMATS

        names = {"output_format": FORMATS, "compress": COMPRESSIONS, "manifest": (HIDDEN, BESIDE)}
        return Candidates(dict.fromkeys(filter(None, names[action.dest]), ""))
    choices = [choice for choice in action.choices or () if "://" not in choice]  # a placeholder
    is_path = action.metavar in FILE_METAVARS or action.dest == "cluster"
    return Candidates(dict.fromkeys(choices, ""), is_path)
