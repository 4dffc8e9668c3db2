"""Runs the steps of a `Pipeline` one after another, each as a job of its own.

The Nth job writes its pairs to `OUT/.steps/N`, and the last one writes to `OUT`. Each has its own
journal and manifest. So `--resume` skips the finished steps that have not changed (`step_records`),
and resumes the one that was killed. On resume, `Loop.until` sees the same counters and results
again, and so makes the same decisions. The pairs of a loop's earlier rounds are deleted, but their
manifests stay.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any

from engine.errors import ConnectionFailed, EngineError, JobFailed, RefusedError, UsageError
from engine.mapreduce.earlier_steps import EarlierSteps, StepRun, earlier_text
from engine.mapreduce.finished_output import finished_summary
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.listing import check_outside_output, find_inputs, selection_for
from engine.mapreduce.job import Job, Loop, Pipeline
from engine.mapreduce.loading.job_errors import JOB_EXCEPTIONS, explain_error, user_traceback
from engine.mapreduce.loading.job_loader import absolute_job_name, create_job
from engine.mapreduce.loading.name_checks import check_uncalled_methods
from engine.mapreduce.loading.step_classes import STEP_MARK, Place, place_of, step_classes
from engine.mapreduce.manifest import inputs_text
from engine.mapreduce.outputs.output_committer import RESULT_PREFIX
from engine.mapreduce.request import ClusterFailed, Request, Summary, probed
from engine.mapreduce.step_folder import FAILED, StepFolder
from engine.mapreduce.step_inputs import divide_inputs
from engine.mapreduce.step_records import StepRecords, inputs_digest
from engine.terminal import print_notice

RunJob = Callable[[Request], Summary]

SIDE_RESULT_BYTES_MAX = 64 << 20
"""Limit on the size of a step's output with `side_result`, since every worker may hold it in
memory."""


def run_pipeline(
    request: Request, pipeline: type[Pipeline], folder: StepFolder, run_job: RunJob
) -> Summary:
    """Run all steps with `run_job`, and return the summary of the whole pipeline."""
    steps = step_classes(pipeline, request.app)
    for cls in (*steps, pipeline):  # before the first step runs
        check_uncalled_methods(cls)
    if request.listen is not None:
        raise UsageError(
            f"{pipeline.__name__} has several steps, and workers that join work for one job; "
            "run it with `engine mr run`."
        )
    if not folder.open(force=request.force, resume=request.resume):
        return run_job(request)  # compares the manifest, and runs nothing
    try:
        request = request._replace(selection=selection_for(request))  # steps have other INPUTs
        inputs = find_inputs(request.inputs, request.selection)
        check_outside_output(inputs, request.out, request.out)
        records = StepRecords(folder, request, pipeline, steps, inputs)
        summary = None
        while summary is None:
            with suppress(_PairsDeleted):
                summary = _PipelineRun(request, steps, inputs, folder, records, run_job).run()
    except BaseException as error:
        keep = not isinstance(error, KeyboardInterrupt)
        with suppress(EngineError, OSError):  # the first error is the one to report
            keep = keep and folder.finished(f"{folder.path}/1") is not None
            if keep and not isinstance(error, RefusedError | ClusterFailed | ConnectionFailed):
                _note_failure(request, folder)
        folder.close(error, keep=keep)
        raise
    folder.close(None, keep=False)
    return summary


def _note_failure(request: Request, folder: StepFolder) -> None:
    folder.write(FAILED, b"failed")
    if not os.path.basename(request.out).startswith(RESULT_PREFIX):
        flag = "resume=True" if request.fork else "--resume"
        print_notice(f"the finished steps are kept; after the correction, add {flag} to use them.")


class _PairsDeleted(Exception):
    """Raised during a resume if a step must run again, but its input came from an earlier round of
    a loop and has been deleted. The pipeline then goes back to the step that wrote that input."""


class _PipelineRun:
    """Runs the steps of a pipeline in order. `_flow` is the finished step whose pairs the next step
    reads."""

    def __init__(
        self,
        request: Request,
        steps: list[type[Job]],
        inputs: InputList,
        folder: StepFolder,
        records: StepRecords,
        run_job: RunJob,
    ) -> None:
        self._steps, self._inputs, self._folder, self._run_job = steps, inputs, folder, run_job
        self._places: list[Place] = [place for step in steps if (place := place_of(step))]
        self._request, self._further = divide_inputs(request, inputs, steps)
        self._records, self._has_run = records, False
        self._runs: list[StepRun] = []
        self._summaries: list[Summary] = []
        self._files: dict[str, list[str]] = {}
        """The files of each step's output that has not been deleted yet, by the folder of that
        output."""
        self._flow: StepRun | None = None

    def run(self) -> Summary:
        """Run the steps that are not finished, and write the manifest."""
        index = 0
        while index < len(self._steps):
            place = self._places[index]
            if place.loop is None:
                self._run_step(index)
            else:
                self._run_loop(place.loop, place.loop_steps)
            index += len(place.loop_steps) or 1
        summary = _combine_summaries(self._summaries)
        self._complete_manifest(summary)
        return summary._replace(warnings=tuple(dict.fromkeys(summary.warnings)))

    # --- loops ---

    def _run_loop(self, cls: type[Loop], steps: range) -> None:
        rounds = self._make_loop(cls).rounds
        if type(rounds) is not int or rounds < 1:
            raise UsageError(f"{cls.__name__}: rounds is a whole number above 0, not {rounds!r}.")
        for number in range(1, rounds + 1):
            for index in steps:
                self._run_step(index)
            if probed(_has_ended, "load")(self._make_loop(cls), number):
                return
        if cls.until is not Loop.until:
            raise JobFailed(
                f"{cls.__name__}.until is still false after round {rounds}; raise `rounds` in that "
                "class, or correct the condition."
            )

    def _make_loop(self, cls: type[Loop]) -> Loop:
        cls._engine_earlier = EarlierSteps(cls, earlier_text(self._runs))
        loop = probed(create_job, "load")(cls, self._request.app, self._request.options)
        assert isinstance(loop, Loop)
        return loop

    # --- steps ---

    def _run_step(self, index: int) -> None:
        step, cls = self._step_request(index), self._steps[index]
        number, is_last = len(self._runs) + 1, index + 1 == len(self._steps)
        out = f"{self._folder.path}/{number}"
        manifest = self._folder.finished(out) if step.resume and not is_last else None
        if not is_last:
            step = step._replace(out=out, output_format="pairs", compress="", manifest="")
        inputs = self._inputs_digest(index)
        is_valid = self._records.begin(number, index, inputs, manifest)
        if manifest and not is_valid:
            manifest = None
            if not self._has_run:
                self._say_why_again(cls)
        if manifest is None and step.resume and not self._has_run:
            self._check_pairs()
        self._has_run |= manifest is None
        if is_last:
            continues = is_valid and self._folder.has_begun(absolute_job_name(step.app))
            if step.resume and not continues and not self._folder.starts_over(step.out):
                # An older output may be there.
                step = step._replace(resume=False, force=True, starts_over=True)
            self._summaries.append(self._run_job(step))
            return
        summary = self._run_job(step) if manifest is None else finished_summary(out, manifest)
        manifest = manifest or self._folder.finished(out)
        assert manifest is not None
        self._summaries.append(summary)
        self._runs.append(StepRun(index, dict(summary.counters), out))
        if cls.side_result is True:
            _check_size(cls, sum(file["bytes"] for file in manifest["files"]))
        else:
            self._flow = self._runs[-1]
        self._files[out] = [f"{out}/{file['name']}" for file in manifest["files"]]
        self._delete_unused()

    def _say_why_again(self, step: type[Job]) -> None:
        if reason := self._records.reason:
            print_notice(f"the pipeline runs again from {step.__name__}, since {reason}.")
        else:
            print_notice(
                f"the code, options or inputs of {step.__name__} may have changed, so the "
                "pipeline runs again from that step."
            )

    def _step_request(self, index: int) -> Request:
        request, cls, place = self._request, self._steps[index], self._places[index]
        cls._engine_earlier = EarlierSteps(cls, earlier_text(self._runs))
        number = len(self._runs) + 1
        request = request._replace(
            app=f"{request.app}{STEP_MARK}{index + 1}",
            job=cls if request.job else None,
            loaded=cls,
            step=(number, number + len(self._steps) - index - 1),
            skip_bad=max(0, request.skip_bad - sum(done.skipped for done in self._summaries)),
        )
        is_final_copy = index == len(place.written)  # the step that is added after a last loop
        flow = self._runs[-1] if is_final_copy else self._flow
        if flow:
            request = request._replace(inputs=(flow.output,), input_lists=())
            request = request if index in self._further else request._replace(encoding="")
        if place.further is None:
            return request
        left = self._further.get(index) or (self._last_output(place.further),)
        return request._replace(inputs=left + request.inputs, input_lists=(left, request.inputs))

    def _last_output(self, step: Any) -> str:
        written = self._places[0].written
        return next((run.output for run in reversed(self._runs) if written[run.step] is step), "")

    def _inputs_digest(self, index: int) -> str:
        """Return a digest of the pipeline's input files that the step at `index` reads directly, or
        "" if it reads only the outputs of other steps."""
        names = self._further.get(index, ())
        if self._places[index].reads_input:
            names = self._request.inputs + names
        if not names:
            return ""
        selection = self._request.selection
        return inputs_digest(find_inputs(names, selection) if self._further else self._inputs)

    def _needed_outputs(self) -> set[str]:
        needed = {self._last_output(place.further) for place in self._places}
        needed |= {run.output for run in self._runs if self._steps[run.step].side_result is True}
        return needed | {self._flow.output if self._flow else ""}

    def _delete_unused(self) -> None:
        """Delete the outputs of earlier rounds of loops that no step needs any more.

        The latest output of each step is kept, so that a failed pipeline can be corrected and
        resumed.
        """
        last = {run.step: run.output for run in self._runs}.values()
        for out in self._files.keys() - self._needed_outputs() - {*last}:
            self._folder.delete(self._files.pop(out))

    def _check_pairs(self) -> None:
        """Check that the outputs which the remaining steps need still exist.

        If one is missing, mark the earliest step whose output was deleted as not done, and raise
        `_PairsDeleted`, so that the pipeline runs again from that step.
        """
        is_gone = {out: not self._folder.exists(files[0]) for out, files in self._files.items()}
        if any(map(is_gone.get, self._needed_outputs())):
            gone = (n for n, run in enumerate(self._runs, 1) if is_gone.get(run.output, True))
            self._records.discard(next(gone))
            raise _PairsDeleted

    def _complete_manifest(self, summary: Summary) -> None:
        """Replace the manifest of the last step by that of the whole pipeline."""
        manifest = self._folder.finished(summary.output)
        assert manifest is not None
        first = manifest
        if self._runs:
            first = self._folder.finished(self._runs[0].output) or manifest
        manifest |= {name: first[name] for name in ("inputs", "bytes", "records")}
        manifest |= {"app": absolute_job_name(self._request.app), "skipped": summary.skipped}
        manifest["steps"] = len(self._summaries)
        if self._further:
            manifest["inputs"] = inputs_text(self._inputs)
        if summary.counters:
            manifest["counters"] = summary.counters
        self._folder.write_manifest(manifest)


def _has_ended(loop: Loop, number: int) -> bool:
    try:
        answer: object = loop.until()
        if not isinstance(answer, Iterator | AsyncIterator | Awaitable):
            return bool(answer)
    except JOB_EXCEPTIONS as error:
        failure = JobFailed(explain_error(loop, "until", f"round {number}", error))
        failure.add_note(user_traceback(error))
        raise failure from error
    if isinstance(answer, Coroutine):
        answer.close()  # or Python warns that it was never awaited
    raise UsageError(
        f"{type(loop).__name__}.until must return True or False, but its result is of type "
        f"{type(answer).__name__}; write a plain method, without `yield` or `async`."
    )


def _check_size(cls: type[Job], size: int) -> None:
    if size > SIDE_RESULT_BYTES_MAX:
        raise JobFailed(
            f"The result of {cls.__name__} has {size:,} bytes, and a side_result at most "
            f"{SIDE_RESULT_BYTES_MAX >> 20} MiB; make it smaller, or read it with a JoinJob."
        )


def _combine_summaries(steps: list[Summary]) -> Summary:
    """Merge the summaries of all steps into one. It describes the input of the first step and the
    output of the last, and adds up times, attempts and counters."""
    attempts, counters = Counter[str](), Counter[str]()
    for step in steps:
        attempts.update(step.attempts)
        counters.update(step.counters)
    first, last = steps[0], steps[-1]
    notes = last.notes | {"steps": len(steps)}
    notes |= {"native": first.notes.get("native", False), "kernel": first.notes.get("kernel", "")}
    notes |= {"documents": first.notes.get("documents", {})}
    if "named_documents" in first.notes:
        notes["named_documents"] = first.notes["named_documents"]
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
