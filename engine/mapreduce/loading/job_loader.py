"""Finds a job by its name: a built-in job, `module:Class`, or a Python file with a `Job` in it.

A job's file is not imported as `__main__`, so the code under its `if __name__ == "__main__"` does
not run again. If a program has started the job, a worker also applies the variables and the code
that the program has sent; see `program_state`.
"""

from __future__ import annotations

import os
import sys
from _thread import get_ident
from importlib.machinery import SourceFileLoader

from engine.errors import EngineError, JobFailed, NotFoundError, UsageError
from engine.mapreduce.apps.text_job import NO, YES, TextJob, check_option_names, text_option
from engine.mapreduce.inputs.input_files import INPUT_OPTIONS, Selection, selection_of
from engine.mapreduce.job import Job, Loop, Pipeline, class_settings, hooks_of
from engine.mapreduce.loading.step_classes import (
    INPUT_ATTRIBUTES,
    STEP_MARK,
    place_of,
    step_classes,
)
from engine.static_typing import TYPE_CHECKING, Any, Callable, Mapping

if TYPE_CHECKING:
    from types import CodeType, ModuleType

JOB_PREFIX = "engine_job_"
"""Prefix of the module name under which a job file is imported."""
_CSV_OPTIONS = {name.replace("_", "-") for name in INPUT_ATTRIBUTES if name.startswith("csv_")}
"""Options such as `csv-delimiter`, which every job accepts without declaring them. Each overrides
the class attribute of the same name, as the command-line flag does."""

_importing: list[tuple[int, str]] = []
"""Thread and name of each module that is being imported to find a job in it."""
import_reads: dict[str, tuple[tuple[str, str], ...]] = {}
"""By the name of each module: what the user's files read during the import that loaded it; see
`job_reads`."""


def load_job(app: str, options: tuple[tuple[str, str], ...] = ()) -> Job:
    """Create an instance of the job named `app` with these options. Raises the errors of
    `load_class`."""
    return create_job(load_class(app), app, options)


def load_class(app: str, state_path: str = "", earlier: str = "") -> type[Job]:
    """Return the class of the job named `app`.

    `state_path` is the file with the variables that the user's program has sent, or "". For a step
    of a pipeline, `earlier` is JSON with the counters and output folders of the steps that have
    already run. Raises NotFoundError or UsageError, or JobFailed if importing the job's module
    fails.
    """
    cls = _restore_class(app, state_path) if state_path else find_job_class(app)
    if earlier:
        from engine.mapreduce.earlier_steps import EarlierSteps

        cls._engine_earlier = EarlierSteps(cls, earlier)
    return cls


def _restore_class(app: str, state_path: str) -> type[Job]:
    """Return the job's class in a worker, after giving the worker the code and variables that the
    user's program has saved in the file `state_path`. The job's module is either imported, or
    re-created from that file."""
    from engine.mapreduce.loading.program_state import read_state

    program = read_state(state_path)
    whole, step = _split_step(app)
    if whole.endswith(".py"):
        path, name = whole, ""
    else:
        path, _, name = whole.rpartition(":")
    program.create_modules()
    if program.runs_file:
        _import_file(path)
    if program.module in program.rebuilt:
        module = sys.modules[program.module]
        if "__file__" in vars(module) and os.path.isabs(path):
            module.__file__ = path  # on Spark, the file has another path
    elif program.module:
        module = _import_module(program.module, app)
    else:
        module = _import_file(path)
    if cls := program.apply(module):
        return cls
    cls = _select_job_class(module, name, whole)
    return step_classes(cls, whole)[step - 1] if step else cls


def create_job(cls: type[Job], app: str, options: tuple[tuple[str, str], ...]) -> Job:
    """Check the class attributes, convert the options, and create the job."""
    if not isinstance(cls.options, Mapping):
        raise UsageError(f"{app}: options must be a dict of defaults, not {cls.options!r:.80}.")
    if isinstance(cls.shipped_files, str):
        raise UsageError(f"{app}: shipped_files must be a list, such as [{cls.shipped_files!r}].")
    if not _is_list_of_paths(cls.shipped_files):
        raise UsageError(
            f"{app}: shipped_files lists the files that workers need, and cannot be "
            f"{cls.shipped_files!r:.80}; rename an attribute of your own."
        )
    flags = {name: text for name, text in options if name in _CSV_OPTIONS - cls.options.keys()}
    selected = selection_of(options)
    options = tuple(option for option in options if option[0] not in (*flags, *INPUT_OPTIONS))
    unknown = [name for name, _ in options if name not in cls.options]
    if unknown:
        known = ", ".join(sorted(cls.options)) or "none"
        raise UsageError(f"{app} has no option {unknown[0]!r}; its options: {known}.")
    check_option_names(cls, dict(options))
    settings = {name: _convert_option(app, name, text, cls.options[name]) for name, text in options}
    try:
        job = cls(**settings)
    except EngineError:
        raise
    except (Exception, SystemExit) as error:
        raise _constructor_failed(error, app) from error
    _check_setting_names(job, "parquet_columns")
    if selected != Selection():
        vars(job)["_engine_selection"] = selected
    if job.records != "lines":
        from engine.mapreduce.inputs.records.record_formats import check_record_type

        check_record_type(job, app)
    if job.native and not is_native(cls):
        vars(job)["native"] = ""
    if (place := place_of(cls)) is None or place.reads_input or place.further is not None:
        # In a pipeline, the flags may be meant for another step.
        others = [step.records for step in place.written] if place else []
        _bind_csv_settings(job, flags, app, may_be_unused="csv" in others or "auto" in others)
    return job


def _bind_csv_settings(job: Job, flags: dict[str, str], app: str, *, may_be_unused: bool) -> None:
    """Validate the CSV settings of a job that may read CSV, and store them on the job for
    `reading_of`.

    Raises UsageError if CSV flags were given to a job that reads no CSV, unless `may_be_unused`.
    """
    reads_cells = list(flags) == ["csv-delimiter"] and text_option(job, "extract")
    has_columns = job.records == "lines" and text_option(job, "field")
    if job.records in ("csv", "auto") or has_columns or reads_cells:
        from engine.mapreduce.inputs.records.csv_settings import csv_settings

        _check_setting_names(
            job, "csv_quote", "csv_escape", "csv_skip_lines", "csv_comment", "csv_columns"
        )
        vars(job)["_engine_csv"] = csv_settings(job, flags, app)
    elif flags and not may_be_unused:
        has_field = isinstance(job, TextJob) and job.records == "lines"
        advice = "name a column with --field" if has_field else 'set records = "csv" in the job'
        raise UsageError(
            f"{app} reads no columns of CSV, so --{next(iter(flags))} has no effect; "
            f"leave it out, or {advice}."
        )


def _check_setting_names(job: Job, *names: str) -> None:
    """Raise UsageError if one of these settings comes from an attribute that the job also reads."""
    for name in names:
        if name not in class_settings(type(job)) and getattr(job, name) is not getattr(Job, name):
            from engine.mapreduce.loading.name_checks import check_setting_name

            check_setting_name(type(job), name)


def _is_list_of_paths(value: Any) -> bool:
    is_list = isinstance(value, list | tuple | set | frozenset | Mapping)
    return is_list and all(isinstance(item, str | os.PathLike) for item in value)


def _constructor_failed(error: BaseException, app: str) -> JobFailed:
    """Return the JobFailed error that explains an exception in the job's `__init__`."""
    from engine.mapreduce.loading.job_errors import describe_cause, user_location, user_traceback

    if isinstance(error, TypeError) and not user_traceback(error):  # __init__ was not called
        advice = "write `def __init__(self, **settings)`, which gets the options"
        return JobFailed(f"{app}: {error}; {advice}.")
    place = user_location(error) or app
    failure = JobFailed(f"{place}, in __init__: {describe_cause('__init__', error)}.")
    failure.add_note(user_traceback(error))
    return failure


def _convert_option(app: str, name: str, text: str, default: Any) -> Any:
    """Convert the text of an option to the type of the option's default value. Raises
    UsageError."""
    kind = type(default)
    if default is None or isinstance(default, str):
        return text
    if kind is bool:
        if text.lower() in YES + NO:
            return text.lower() in YES
        raise UsageError(f"{app}: option {name} is yes or no, not {text!r}.")
    if kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            what = "a whole number" if kind is int else "a number"
            raise UsageError(f"{app}: option {name} is {what}, not {text!r}.") from None
    raise UsageError(
        f"{app}: option {name} cannot be given as text, since its default is of type "
        f"{kind.__name__}; make the default a string, a number or a boolean."
    )


def is_native(cls: type[Job]) -> bool:
    """Return whether this job is run by compiled code, as the built-in word count is, and not by
    its Python methods.

    The result is False for a user's subclass of such a job if it sets `reduce`, has hooks, or
    defines any method other than `__init__`, since the compiled code would not call these.
    """
    for base in cls.__mro__:
        if "native" in vars(base):
            break
        own = vars(base)
        if "reduce" in own or any(callable(own[name]) for name in own.keys() - {"__init__"}):
            return False
    return bool(cls.native) and not hooks_of(cls)


def preload(app: str) -> None:
    """If `app` is a built-in job, import it, so that processes forked from this one need not import
    it again."""
    from engine.mapreduce.apps import BUILT_IN

    if app in BUILT_IN:
        find_job_class(app)


def absolute_job_name(app: str) -> str:
    """Return a job's name with the path of its file made absolute, so that the name is valid in any
    working directory."""
    whole, step = _split_step(app)
    path, name = _split_name(whole)
    if not path:
        return app
    return os.path.abspath(path) + (f":{name}" if name else "") + (f"#{step}" if step else "")


def find_job_class(app: str) -> type[Job]:
    """Return the class with the name `app`, after importing its module if necessary."""
    from engine.mapreduce.apps import BUILT_IN

    app, step = _split_step(BUILT_IN.get(app, app))
    if step:
        return step_classes(find_job_class(app), app)[step - 1]
    path, name = _split_name(app)
    if path:
        return _select_job_class(_import_file(path), name, app)
    if not name:
        known = ", ".join(sorted(BUILT_IN))
        raise NotFoundError(
            f"No job is called {app!r}: give a built-in ({known}), module:Class, or a .py file."
        )
    return _select_job_class(_import_module(app.partition(":")[0], app), name, app)


def _split_step(app: str) -> tuple[str, int]:
    """Split a name such as `job.py#2` into the name of the pipeline and the number of the step. The
    number is 0 if the name has none."""
    whole, _, step = app.rpartition(STEP_MARK)
    return (whole, int(step)) if whole and step.isdecimal() else (app, 0)


def _split_name(app: str) -> tuple[str, str]:
    """Split a job's name into the path of its Python file and the name of its class. Each of the
    two is "" if the job's name does not contain it."""
    if app.endswith(".py"):
        return app, ""
    path, _, name = app.rpartition(":")
    return (path, name) if path.endswith(".py") else ("", app.partition(":")[2])


# --- importing -----------------------------------------------------------------------------------


def check_not_importing(job: type[Job]) -> None:
    """Raise UsageError if a job file starts its job while the engine imports that file."""
    if (get_ident(), job.__module__) in _importing:
        file = getattr(sys.modules[job.__module__], "__file__", job.__module__)
        raise UsageError(
            f"{file} starts its job whenever it is imported, and workers import it; put the call "
            'that starts it under `if __name__ == "__main__":`.'
        )


class _ImportEnded(BaseException):
    """Ends the engine's import of a job's file early, when the top level of that file calls
    `run`."""


def end_import_of(job: type[Job] | str) -> None:
    """Keep a job from starting again if its file calls `run` while the engine imports that file.

    If this thread is importing a job's file by its path, raise `_ImportEnded`, which ends the
    import early; the job's class is already defined at that point. If it is importing the module of
    the class `job` by name, raise UsageError, since that import cannot be cut short. Otherwise do
    nothing.
    """
    modules = [module for thread, module in _importing.copy() if thread == get_ident()]
    if modules and modules[-1].startswith(JOB_PREFIX):
        raise _ImportEnded
    if not isinstance(job, str):
        check_not_importing(job)


def job_name_of(job: type[Job]) -> str:
    """Return the name by which workers find a job class: `FILE:Class`, or `module:Class` if its
    module has no file."""
    file = getattr(sys.modules.get(job.__module__), "__file__", None) or job.__module__
    return f"{file}:{job.__qualname__}"


def _import_module(module: str, app: str) -> ModuleType:
    if module == "__main__":
        raise UsageError(f"{app}: __main__ is not imported again; name the job by its file.")
    if os.getcwd() not in sys.path:  # a module in the working directory, as with `python -m`
        sys.path.append(os.getcwd())
    _run_import(module, app, lambda: __import__(module))
    return sys.modules[module]


class _JobFileLoader(SourceFileLoader):
    """Loader that also reads a file in UTF-16 or UTF-32."""

    def source_to_code(self, data: bytes, path: str, *_: object) -> CodeType:  # type: ignore[override]
        from engine.python_source import python_source

        return compile(python_source(data, path), path, "exec", dont_inherit=True)


def _import_file(path: str) -> ModuleType:
    import importlib.util

    if not os.path.isfile(path):
        raise NotFoundError(f"{path}: no such file; name a job by the path of its Python file.")
    name = JOB_PREFIX + os.path.splitext(os.path.basename(path))[0]
    loader = _JobFileLoader(name, os.path.abspath(path))  # a script may have no suffix
    spec = importlib.util.spec_from_file_location(name, path, loader=loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    folder = os.path.dirname(os.path.abspath(path))
    if folder not in sys.path:  # for modules beside the job's file
        sys.path.append(folder)
    try:
        _run_import(name, path, lambda: loader.exec_module(module))
    except _ImportEnded:
        pass
    return module


def _run_import(module: str, app: str, load: Callable[[], object]) -> None:
    """Import a job's module by calling `load`. An exception during the import is converted to an
    EngineError, which says where in the user's code it was raised, or which module is missing."""
    _importing.append((get_ident(), module))
    try:
        if module.startswith("engine."):
            load()
        else:
            from engine.mapreduce.job_reads import ReadRecorder

            loaded = sys.modules.keys() - ({module} if module.startswith(JOB_PREFIX) else set())
            recorder = ReadRecorder(module.split(".")[:1])
            try:
                with recorder:
                    recorder.run_import(load)
            finally:
                import_reads.update(dict.fromkeys(sys.modules.keys() - loaded, recorder.take()))
    except EngineError:
        raise
    except ModuleNotFoundError as error:
        if error.name and module.startswith(error.name):
            raise NotFoundError(f"{app}: cannot import {error.name!r}; is it installed?") from error
        raise _import_failed(error, app) from error
    except (Exception, SystemExit) as error:
        raise _import_failed(error, app) from error
    finally:
        _importing.remove((get_ident(), module))


def _import_failed(error: BaseException, app: str) -> JobFailed:
    from engine.mapreduce.loading.job_errors import user_location, user_traceback

    if isinstance(error, SyntaxError) and error.filename:
        return JobFailed(f"{error.filename}, line {error.lineno}: {error.msg}.")
    place = user_location(error) or app
    if isinstance(error, ModuleNotFoundError):
        what = f"cannot import {error.name!r}; install it, or put it beside the job's file"
    elif isinstance(error, ImportError) and "relative import" in str(error):
        what = (
            "relative imports need the name of the package; name the job as "
            f"{_module_name(place.partition(',')[0])}:CLASS, from the folder that holds the package"
        )
    elif isinstance(error, SystemExit):
        what = (
            f"the file ended the program (exit code {error.code}) while it was imported; put what "
            'only the program does under `if __name__ == "__main__":`'
        )
    else:
        what = f"{type(error).__name__}: {error}, while the job's file was imported"
    failure = JobFailed(f"{place}: {what}.")
    failure.add_note(user_traceback(error))
    return failure


def _module_name(path: str) -> str:
    """Return the dotted module name of a Python file that is inside a package."""
    folder, name = os.path.split(path.removesuffix(".py"))
    while os.path.isfile(os.path.join(folder, "__init__.py")):
        folder, package = os.path.split(folder)
        name = f"{package}.{name}"
    return name


def _select_job_class(module: ModuleType, name: str, app: str) -> type[Job]:
    if name:
        found: Any = module
        for part in name.split("."):
            found = getattr(found, part, None)
        if not (isinstance(found, type) and issubclass(found, Job)):
            raise NotFoundError(f"{app}: the module has no Job class called {name}.")
        return found
    classes = dict.fromkeys(value for value in vars(module).values() if isinstance(value, type))
    jobs = [c for c in classes if issubclass(c, Job) and c.__module__ == module.__name__]
    pipelines: list[type[Job]] = [job for job in jobs if issubclass(job, Pipeline)]
    if pipelines:  # the other jobs are its steps, and so is a loop beside another pipeline
        jobs = [job for job in pipelines if not issubclass(job, Loop)] or pipelines
    if len(jobs) != 1:
        names = ", ".join(job.__name__ for job in jobs) or "none"
        raise UsageError(f"{app} must hold one Job, or name it as FILE.py:Class; found: {names}.")
    return jobs[0]
