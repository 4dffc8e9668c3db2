"""The program `engine`: finds the command, runs it, and reports errors as one sentence.

Modules are imported only when a command needs them: bare Python starts in 10 ms, and `engine
--version` should not take much longer. The commands parse flags, call the engine and print. Results
go to stdout, progress and warnings to stderr.

Exit codes: 0 ok, 1 failed, 2 usage, 3 not found, 4 cannot connect, 5 timeout, 6 refused
(`engine.errors` has the classes). With `--json` an error is one object on stdout, `{"error":
sentence, "exit_code": code, "detail": text}`.

After Ctrl-C the functions here return 130, but the process then ends by SIGINT. A shell shows 130
either way, but it stops a loop or a script only if the command died of the signal.
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # `typing` takes 3 ms to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from engine.errors import EngineError
    from engine.mapreduce import Job

GROUPS = {
    "jobs": {
        "count": "count the words of texts and documents, sorted by frequency",
        "mr": "MapReduce jobs: run, chaos, sequential, coordinator, worker, apps",
        "data": "download books to count, or generate text of any size",
    },
    "store": {
        "kv": "a replicated store: up, down, get, put, watch, status, backup, …",
        "shards": "a store of several groups: up, down, status, join, leave, move, …",
        "raft": "a replicated class or log of commands: up, call, down, status, …",
        "keys": "credentials for connections between hosts: new, allow, revoke, …",
    },
    "instruments": {
        "bench": "measure and compare commands, jobs and stores",
        "chaos": "inject faults into a replicated store, and check its guarantees",
        "crash": "check what a crash can leave of a program's files",
        "verify": "check a history or traces: engine verify HISTORY --model register",
        "sim": "run a service in the simulator: engine sim mapreduce --seed 7",
        "playground": "kill replicas and workers from a web page, and watch the recovery",
    },
    "labs": {
        "lock": "locks on a primary and a backup: serve, acquire, release",
        "view": "view service, which assigns primary and backup: serve, get",
        "pb": "a store on a primary and a backup: serve, get, put, append",
        "disk": "replicas that may lose their disks: engine disk serve --dir DIR …",
    },
    "installation": {
        "doctor": "check this installation and machine",
        "completion": "print the script that completes commands in bash, zsh or fish",
    },
}
"""The top-level verbs with their summaries, grouped as `engine --help` lists them. Each verb is a
module of this package, or of a subpackage if its group is in `FOLDERS`."""
FOLDERS = ("instruments", "labs")
VERBS = {verb: summary for verbs in GROUPS.values() for verb, summary in verbs.items()}

EXAMPLES = """\
examples:
  engine data fetch --out texts
  engine count texts --out freq.csv
  engine mr run my_job.py books/*.txt --out out --workers 4
  engine kv up --dir store --detach
  engine kv put greeting hello --cluster store
  engine playground

`engine help VERB` has details; `--json` prints results and errors as JSON.
"""

BROKEN_PIPE = 128 + 13
INTERRUPTED = 128 + 2


def main(argv: list[str] | None = None) -> int:
    """Run one command and return its exit code. Without arguments it is the console script: it
    takes `sys.argv` and ends the process at once, without interpreter shutdown."""
    if argv is not None:
        return run(argv)
    import engine  # noqa: F401 (replaces closed standard streams)

    for stream in (sys.stdout, sys.stderr):  # for file names that the terminal cannot show
        if hasattr(stream, "reconfigure"):
            is_json = stream is sys.stdout and "--json" in sys.argv  # JSON has no \xNN escapes
            stream.reconfigure(encoding="utf-8" if is_json else None, errors="backslashreplace")
    if sys.argv[1:3] == ["mr", "run"] or sys.argv[1:2] == ["count"]:
        import gc

        gc.set_threshold(50_000)  # imports create thousands of objects, and no garbage
    exit_process(run(sys.argv[1:]))


def run(argv: list[str]) -> int:
    """Run one command line and return its exit code; see `run_guarded`."""
    return run_guarded(dispatch, argv)


def run_job(job: type[Job], argv: list[str], *, is_program: bool = False) -> int:
    """Run a job's command line on behalf of `engine.mapreduce.main`, and return the exit code.

    With `is_program`, the job's script is the whole program, so after Ctrl-C the process is made to
    end by SIGINT.
    """
    from engine.mapreduce.loading.job_loader import check_not_importing

    check_not_importing(job)  # the engine itself may be importing the program's file
    code = run_guarded(lambda rest: run_mr(job, rest), argv)
    if code == INTERRUPTED and is_program:
        from engine.runtime.termination import interrupt_at_exit

        interrupt_at_exit()
    return code


def run_mr(job: type[Job], argv: list[str]) -> int:
    from engine_cmd import mr

    return mr.run_job(job, argv)


def run_guarded(call: Callable[[list[str]], int], argv: list[str]) -> int:
    """Return the exit code of `call(argv)`. An exception is printed and turned into an exit code
    instead of being raised."""
    try:
        if sys.platform == "win32":
            from engine.errors import RefusedError

            raise RefusedError(
                "Windows has no fork, POSIX signals or ipc sockets: use Linux, macOS or WSL 2."
            )
        code = call(argv)
        if sys.stdout is not None:  # a program may have set it so
            sys.stdout.flush()
        return code
    except KeyboardInterrupt as end:
        return getattr(end, "exit_code", INTERRUPTED)
    except BrokenPipeError:  # `engine … | head`: the reader closed the pipe
        return BROKEN_PIPE
    except SystemExit as end:  # argparse raises this after it has printed the help
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException as error:
        if isinstance(error, OSError) and is_stdout_error(error):
            from engine.terminal import print_notice

            print_notice(
                f"standard output cannot be written ({error.strerror}); "
                "the command itself has finished."
            )
            return 1
        own_words = argv[: argv.index("--")] if "--" in argv else argv
        return report_failure(error, as_json="--json" in own_words)


def is_stdout_error(error: OSError) -> bool:
    """Return whether an OSError came from writing to stdout. That is assumed for a write error
    without a file name, because errors about engine's own files carry one."""
    from errno import EDQUOT, EFBIG, EIO, ENOSPC

    return error.filename is None and error.errno in (EDQUOT, EFBIG, EIO, ENOSPC)


def dispatch(argv: list[str]) -> int:
    """Run the command that the first word of `argv` names, or print the help or the version. Return
    the exit code."""
    verb, rest = (argv[0], argv[1:]) if argv else ("--help", [])
    if verb in ("--version", "-V", "version"):
        from engine import __version__

        print(f"engine {__version__}")
        return 0
    if verb in ("--help", "-h"):
        from engine.terminal import print_text

        print_text(help_text())
        return 0 if argv else 2
    if verb == "help":
        from engine_cmd.flags import help_arguments

        return dispatch(help_arguments(rest))
    from engine.errors import UsageError

    try:
        return verb_main(verb)(rest)
    except UsageError as error:
        from engine_cmd.flags import UnknownVerb

        if not isinstance(error, UnknownVerb):
            raise
        from engine_cmd.command_tree import CommandTree
        from engine_cmd.suggestions import advice

        error.args = (f"{error}: {advice(CommandTree(VERBS, dispatch), error.group, error.word)}.",)
        raise


def verb_main(verb: str) -> Callable[[list[str]], int]:
    """Import the module of a verb and return its `main`."""
    if verb not in VERBS:
        from engine_cmd.flags import UnknownVerb

        raise UnknownVerb((), verb)
    module = ".".join(["engine_cmd", *(name for name in FOLDERS if verb in GROUPS[name]), verb])
    main: Callable[[list[str]], int] = __import__(module, fromlist=["main"]).main
    return main


def help_text() -> str:
    """Return the output of `engine --help`."""
    lines = ["usage: engine VERB …", "       engine --version"]
    for group, verbs in GROUPS.items():
        lines += ["", f"{group}:", *(f"  {verb:<12}{summary}" for verb, summary in verbs.items())]
    return "\n".join([*lines, "", EXAMPLES])


def report_failure(error: BaseException, as_json: bool) -> int:
    """Print an error, as text or JSON, and return the exit code."""
    from engine.errors import EngineError, RefusedError

    if isinstance(error, MemoryError):
        error.__traceback__ = None  # it keeps the memory
        from engine.runtime.system import out_of_memory

        error = EngineError(out_of_memory())
    if not isinstance(error, EngineError):
        from engine_cmd.installation import installation_problem

        problem = installation_problem(error)
        if problem is None:
            return report_bug(error, as_json)
        error = RefusedError(problem)
    print_error(error, as_json)
    return error.exit_code


def print_error(error: EngineError, as_json: bool) -> None:
    """Print an error as one sentence on stderr, or with `as_json` as one JSON object on stdout. Its
    notes, such as the traceback of a job's own code, are printed too."""
    sentence = str(error) or type(error).__name__
    detail = "\n".join(getattr(error, "__notes__", ()))
    if as_json:
        from engine_cmd.flags import print_json

        try:
            print_json({"error": sentence, "exit_code": error.exit_code, "detail": detail})
            return
        except OSError:
            pass  # the reader closed the pipe, or the disk is full: print to stderr instead
    from engine.terminal import Verbatim, print_lines

    try:
        lines = detail.rstrip("\n").split("\n") if detail else []
        print_lines(*map(Verbatim, lines), f"engine: {sentence}", stderr=True)
    except OSError:
        pass  # stderr is on a full disk, or was closed: only the exit code remains


def report_bug(error: BaseException, as_json: bool) -> int:
    """Print the traceback of an exception that is not an `EngineError`, and so a bug."""
    import traceback

    from engine import __version__
    from engine.terminal import print_text

    text = "".join(traceback.format_exception(error))
    request = f"this is a bug in engine {__version__}; please report it with the lines above."
    print_text(f"{text}engine: {request}", stderr=True)
    if as_json:
        from engine_cmd.flags import print_json

        print_json({"error": f"bug: {error!r}", "exit_code": 1, "detail": ""})
    return 1


def exit_process(code: int) -> NoReturn:
    """Flush the output and end the process without freeing a million objects one by one.

    Commands have joined their processes and removed their files before they return; nothing here
    relies on `atexit`.
    """
    import os

    for stream in (sys.stdout, sys.stderr):
        if stream is None:
            continue
        try:
            stream.flush()
        except OSError, ValueError:  # the reader closed the pipe, or there is no such stream
            code = code or BROKEN_PIPE
    if code == INTERRUPTED:
        import signal

        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)  # has no effect on the first process of a container
    os._exit(code)


if __name__ == "__main__":
    main()
