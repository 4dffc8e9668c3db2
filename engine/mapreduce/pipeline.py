"""Runs the steps of a `Pipeline` one after another, each as a job of its own.

Step N writes its pairs to `OUT/.steps/N`, and the last step writes to `OUT`. Each has its own
journal and manifest, so `--resume` skips finished steps and resumes the one that was killed.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator

from engine.errors import JobFailed, RefusedError, UsageError
from engine.mapreduce.inputs.input_files import is_local
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.listing import find_inputs
from engine.mapreduce.job import Job, Pipeline, shipped_paths
from engine.mapreduce.loading.job_loader import STEP_MARK, absolute_job_name, step_classes
from engine.mapreduce.loading.job_sources import shipped_checksum, source_checksums
from engine.mapreduce.outputs.output_committer import (
    STEPS,
    OutputDirectory,
    read_manifest,
    write_manifest,
)
from engine.mapreduce.planner import is_join
from engine.mapreduce.request import Request, Summary
from engine.storage.files import DirectoryLock, remove_tree, write_atomically

RunJob = Callable[[Request], Summary]


def run_pipeline(request: Request, pipeline: type[Pipeline], run_job: RunJob) -> Summary:
    """Run all steps with `run_job`, and return the summary of the whole pipeline."""
    steps = step_classes(pipeline, request.app)
    if request.listen is not None:
        raise UsageError(
            f"{pipeline.__name__} has several steps, and workers that join work for one job; "
            "run it with `engine mr run`."
        )
    if late := next(filter(is_join, steps[1:]), None):
        raise UsageError(
            f"{pipeline.__name__}: {late.__name__} is a join, but a later step has only one input; "
            "make it the first step, or run it as a job of its own on the outputs of two jobs."
        )
    output = OutputDirectory(request.out)
    folder = os.path.join(output.path, STEPS)
    begun = os.path.isdir(folder)
    if begun:
        DirectoryLock(folder).close()  # RefusedError if the pipeline still runs
        if not request.resume and not request.force:
            raise RefusedError(
                f"{output.path} holds a job that was killed: finish it with --resume, "
                "or start over with --force."
            )
    state = output.acquire(force=request.force, resume=request.resume)
    if state == "complete" and not begun:
        return run_job(request)  # compares the manifest, and runs nothing
    if state == "resume" and not begun:
        output.release(keep=True)
        raise RefusedError(f"{output.path} holds another killed job; start over with --force.")
    if not request.resume:
        remove_tree(folder)
    os.makedirs(folder, mode=0o700, exist_ok=True)
    lock = DirectoryLock(folder)
    output.release(keep=state == "resume")
    keep = begun and request.resume
    try:
        _check_definition(request, folder, pipeline, steps)
        summaries = _run_steps(request, steps, folder, run_job)
        summary = _combine_summaries(summaries)
        _complete_manifest(request, folder, summary, len(steps))
        keep = False
        return summary
    except (JobFailed, KeyboardInterrupt):
        keep = os.path.exists(output.journal_path)  # the last step can still be resumed
        raise
    finally:
        if not keep:
            _remove_steps(output, folder)
        lock.close()


def _check_definition(
    request: Request, folder: str, pipeline: type[Pipeline], steps: list[type[Job]]
) -> None:
    """Record the pipeline's code and input files; refuse a resume if they have changed.

    The manifest of a finished step has less: the sizes of its inputs, and nothing of its code.
    """
    shipped = [path for step in steps for path in shipped_paths(step).values()]
    sources = source_checksums(sys.modules[pipeline.__module__])
    path = os.path.join(folder, "definition")
    now = _definition(ascii((sources, shipped_checksum(shipped))), find_inputs(request.inputs))
    try:
        with open(path, "rb") as file:
            is_same = all(file.read(len(part)) == part for part in now) and not file.read(1)
    except FileNotFoundError:
        write_atomically(path, now)
        return
    if not is_same:
        raise RefusedError(
            f"{pipeline.__name__} or one of its inputs has changed since the job began; "
            "start over with --force."
        )


def _definition(code: str, inputs: InputList) -> Iterator[bytes]:
    """Yield the text of the tuple `code` with one more item, the list of the local files."""
    yield f"{code[:-1]}, [".encode()
    separator = ""
    for page in inputs.pages():
        if files := [entry[:2] for entry in page if is_local(entry.path)]:
            yield f"{separator}{ascii(files)[1:-1]}".encode()
            separator = ", "
    yield b"])"


def _run_steps(
    request: Request, steps: list[type[Job]], folder: str, run_job: RunJob
) -> list[Summary]:
    summaries: list[Summary] = []
    for number, cls in enumerate(steps, 1):
        step = request._replace(
            app=f"{request.app}{STEP_MARK}{number}",
            job=cls if request.job else None,
            loaded=cls,
            step=(number, len(steps)),
            skip_bad=max(0, request.skip_bad - sum(done.skipped for done in summaries)),
        )
        if summaries:
            step = step._replace(inputs=(summaries[-1].output,), encoding="")
        if number < len(steps):
            out = os.path.join(folder, str(number))
            step = step._replace(out=out, output_format="pairs", compress="")
        elif request.resume and not _has_begun(step):
            step = step._replace(resume=False, force=True)  # an older output may be there
        summaries.append(run_job(step))
    return summaries


def _has_begun(last: Request) -> bool:
    """Return whether the output directory has the journal or the manifest of the last step."""
    manifest = read_manifest(last.out) or {}
    journal = OutputDirectory(last.out).journal_path
    return os.path.exists(journal) or manifest.get("app") == absolute_job_name(last.app)


def _combine_summaries(steps: list[Summary]) -> Summary:
    """Return a summary with the input of the first step, the output of the last, and all sums."""
    attempts, counters = Counter[str](), Counter[str]()
    for step in steps:
        attempts.update(step.attempts)
        counters.update(step.counters)
    first, last = steps[0], steps[-1]
    notes = last.notes | {"steps": len(steps)}
    notes |= {"native": first.notes.get("native", False), "kernel": first.notes.get("kernel", "")}
    notes.pop("complete", None)
    return last._replace(
        seconds=sum(step.seconds for step in steps),
        bytes=first.bytes,
        words=first.words,
        workers=max(step.workers for step in steps),
        attempts=dict(attempts),
        rss_max_bytes=max(step.rss_max_bytes for step in steps),
        skipped=sum(step.skipped for step in steps),
        samples=tuple(sample for step in steps for sample in step.samples),
        deaths=sum(step.deaths for step in steps),
        notes=notes,
        warnings=tuple(warning for step in steps for warning in step.warnings),
        counters=dict(sorted(counters.items())),
    )


def _complete_manifest(request: Request, folder: str, summary: Summary, steps: int) -> None:
    """Replace the manifest of the last step by that of the whole pipeline."""
    manifest = read_manifest(summary.output)
    assert manifest is not None
    first = read_manifest(os.path.join(folder, "1")) or manifest
    manifest |= {name: first[name] for name in ("inputs", "bytes", "records")}
    manifest |= {"app": absolute_job_name(request.app), "skipped": summary.skipped, "steps": steps}
    if summary.counters:
        manifest["counters"] = summary.counters
    write_manifest(summary.output, manifest)


def _remove_steps(output: OutputDirectory, folder: str) -> None:
    """Delete the outputs of the steps. They are renamed first, so that a crash leaves none half."""
    remove_tree(output.job_path)
    os.rename(folder, output.job_path)
    output.release()
