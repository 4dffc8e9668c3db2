"""`engine bench run`: measures any commands, and compares each with the first."""

from __future__ import annotations

from argparse import Namespace
from string import ascii_uppercase
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.flags import Parser, int_between
from engine_cmd.instruments import bench_rounds
from engine_cmd.instruments.arguments import words_of
from engine_cmd.instruments.bench_report import page_file, show_progress

if TYPE_CHECKING:
    from engine.bench.command_runs import Command
    from engine.storage.result_file import ResultFile

DESCRIPTION = """\
Measure shell commands, including their child processes, in rounds after a warm-up, and compare each
with the first command. They run in the current folder. In a command, {dir} stands for a new folder
that is deleted after the run. Each figure is the median of the rounds, ± its uncertainty.

Exit codes: 0 no command is worse than the first, 1 one is worse or --same-output has failed, 5 the
noise could hide a loss beyond the threshold, 70 a command has failed."""
EXAMPLES = """\
examples:
  engine bench run 'python old.py data.csv' 'python new.py data.csv'
  engine bench run './app data.csv' --against main --build make
  engine bench run 'wc -w big.txt' 'engine count big.txt' --input big.txt
  engine bench run 'gzip {dir}/log' --prepare 'cp log {dir}'
  engine bench run 'python primes.py {n}' --parameter n=10000,20000,40000
"""


def add_arguments(parser: Parser) -> None:
    parser.description, parser.epilog = DESCRIPTION, EXAMPLES
    parser.usage = "%(prog)s 'COMMAND' ['COMMAND' …] [OPTION …]"
    parser.positionals("commands", "COMMAND", "a shell command, in quotes")
    help_text = "run this before each run, untimed; give it once, or once for each command"
    parser.repeatable("--prepare", "COMMAND", help_text)
    help_text = "a file, folder or glob that the commands read, for computing MB/s; repeatable"
    parser.repeatable("--input", "FILE", help_text)
    parser.repeatable(
        "--name",
        "TEXT",
        "name of a command in the report; give one for each (default: A, B and so on)",
    )
    parser.flag(
        "--same-output",
        "fail unless all runs print the same output and write the same files into {dir}",
    )
    help_text = "number of runs of each command (default: 5, or as many as are needed)"
    parser.option("--rounds", "N", help_text, type=int_between(1, 1000))
    bench_rounds.parameter_flag(parser)
    help_text = "compare the working tree with this revision of its git repository, such as main"
    parser.option("--against", "REVISION", help_text)
    bench_rounds.comparison_flags(parser)
    parser.option(
        "--scratch", "DIR", "folder for the runs' temporary folders and outputs (default: $TMPDIR)"
    )


def check_page(flags: Namespace) -> ResultFile:
    commands = bench_rounds.filled(flags, [*flags.commands, *flags.prepare, flags.build or ""])
    inputs = bench_rounds.filled(flags, [*flags.input, *flags.data])
    return page_file(flags, [*inputs, *words_of(commands)])


def run(flags: Namespace) -> int:
    from engine.bench.command_benchmark import CommandBenchmark
    from engine.bench.machine import busy_warnings, describe_machine

    commands = _commands(flags)
    parameter = bench_rounds.parameter_of(flags, [*flags.commands, *flags.prepare])
    rules = bench_rounds.rules_of(flags, len(commands) > 1, "give two commands, or --against")
    with bench_rounds.work_folder(flags.scratch) as work:
        if revision := bench_rounds.check_out(flags, flags.against, flags.input, work):
            old, new = (one._replace(environment=revision.environment()) for one in commands)
            commands, rules = (
                [old._replace(cwd=revision.cwd), new],
                rules._replace(revision=revision),
            )
        busy = busy_warnings()
        benchmark = CommandBenchmark(commands, parameter, rules, work, show_progress)
        benchmark.run(flags.rounds)
        report = benchmark.report(describe_machine(work), busy)
    return bench_rounds.finish(flags, report, benchmark.rounds.interruption)


def _commands(flags: Namespace) -> list[Command]:
    from engine.bench.command_runs import Command

    if flags.against is not None and flags.commands[1:]:
        raise UsageError("--against runs one command on both sides: give only one, in quotes.")
    texts = flags.commands if flags.against is None else 2 * flags.commands
    count = len(texts)
    if count > len(ascii_uppercase):
        raise UsageError(
            f"{count} commands are more than {len(ascii_uppercase)}: put each command in quotes."
        )
    if not all(text.strip() for text in flags.commands):
        raise UsageError("A COMMAND is empty: give one in quotes, such as 'python app.py'.")
    names = flags.name or ascii_uppercase[:count]
    if len(names) != count or len(set(names) - {""}) != count:
        raise UsageError("Each command needs a different --name: give one for each, or none.")
    preparations = flags.prepare or [""]
    if len(preparations) == 1:
        preparations = preparations * count
    if len(preparations) != count:
        raise UsageError("Give --prepare once for all commands, or once for each.")
    rows = zip(names, texts, preparations, strict=True)
    return [
        Command(name, text, before, flags.input, flags.same_output) for name, text, before in rows
    ]
