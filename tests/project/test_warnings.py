"""The list of all warnings that a count or another job can print.

A result is right or refused, so a warning may only concern speed or resources, or report what the
user has asked to skip. A new place that warns fails this test until it is entered here.
"""

import ast
import re
from collections import Counter

from code_rules import ROOT

from engine.mapreduce.inputs import document_counts

SPEED_OR_RESOURCES = {
    "client.py:_run_on_spark": "the output passes through this computer",
    "counting/word_counts.py:_run_job": "a resumed count starts over",
    "counting/work_folder.py:_choose_remote_parent": "the local disk is used instead of a URL",
    "counting/work_folder.py:_remove_remote": "temporary files are left",
    "fingerprint.py:can_keep_work": "a resumed job starts over",
    "inputs/remote/remote_requests.py:retry": "a server has asked for a pause",
    "pipeline.py:_note_failure": "finished steps stay on the disk",
    "pipeline.py:_say_why_again": "a resumed pipeline repeats steps",
    "pipeline.py:_say_why_again again": "a resumed pipeline repeats steps",
    "planner.py:plan": "a resumed job starts over",
    "planner.py:plan again": "a resumed job starts over",
    "runners.py:_allow_inline": "the job runs on one core",
    "spark/cluster_job.py:before_spooling": "a pipe is saved for the executors",
    "spark/session.py:_callers_session": "the job may wait for cores",
    "spark/status.py:_on_no_executor": "the job waits for an executor",
    "spark/task_sender.py:check_executors": "the executors have too little memory",
}
ASKED_TO_SKIP = {
    "cmd/count.py:_print_result": "--skip-bad",
    "cmd/mr/results.py:print_summary": "--skip-bad",
    "cmd/mr/results.py:print_summary again": "the documents that were extracted or skipped",
    "inputs/document_counts.py:skip_warnings": "--skip-unreadable and --replace-invalid",
    "inputs/spooling.py:spool_streams": "--resume does not read a pipe again",
}
ASKED_FOR = {
    "cmd/mr/watch.py:_save": "the place of the report",
    "cmd/mr/watch.py:run_watched": "the address of the status page",
    "transports.py:_print_join_flags": "the flags with which workers join",
}
PASSED_ON = """
    cmd/count.py:_count counting/library.py:_run_and_collect counting/word_counts.py:warnings
    inputs/input_list.py:warn inputs/input_list.py:warnings monitoring/progress_bar.py:show_line
    spark/status.py:notice cmd/mr/results.py:print_summary library.py:run library.py:_run_and_warn
"""
"""Places that only print or collect the texts of others."""


def places_that_warn():
    """Yield `file:function` for each statement that warns, and each maker of warnings."""
    jobs = ROOT / "engine/mapreduce"
    files = {str(path.relative_to(jobs)): path for path in jobs.rglob("*.py")}
    commands = (ROOT / "cmd/count.py", *(ROOT / "cmd/mr").glob("*.py"))
    for name, path in (files | {str(path.relative_to(ROOT)): path for path in commands}).items():
        text = path.read_text()
        for node in ast.walk(ast.parse(text if re.search("warn|notice", text) else "")):
            if isinstance(node, ast.FunctionDef):
                called = (ast.unparse(one.func) for one in ast.walk(node) if type(one) is ast.Call)
                calls = sum(
                    bool(re.search(r"(notice|warn|warnings\.append)$", one)) for one in called
                )
                yield from [f"{name}:{node.name}"] * (calls or node.name.endswith("warnings"))


def test_every_warning_is_listed():
    listed = [*SPEED_OR_RESOURCES, *ASKED_TO_SKIP, *ASKED_FOR, *PASSED_ON.split()]
    assert Counter(places_that_warn()) == Counter(place.split()[0] for place in listed)


def test_only_skipped_and_replaced_text_is_reported_about_documents():
    assert set(document_counts._WARNINGS) == {"unreadable", "partly read", "invalid bytes"}
