"""Finding jobs by name, and the error messages if there is none."""

import pytest

from engine.errors import NotFoundError, UsageError
from engine.mapreduce import Job
from engine.mapreduce.loading.job_loader import absolute_job_name, load_job

ONE = """
from engine.mapreduce import Job
class Only(Job):
    options = {"width": "3"}
    def map(self, document, record):
        yield record[: int(self.settings["width"])], 1
if __name__ == "__main__":
    raise SystemExit("the file was run, not imported")
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "one.py").write_text(ONE)
    (tmp_path / "two.py").write_text(ONE + "\nclass Other(Job):\n    pass\n")
    (tmp_path / "job_of_module.py").write_text(ONE)
    return tmp_path


def test_built_in():
    job = load_job("wordcount")
    assert isinstance(job, Job)
    assert job.native == "words"


def test_file_with_one_job(folder):
    assert type(load_job("one.py")).__name__ == "Only"
    assert list(load_job(str(folder / "one.py"), (("width", "2"),)).map("a", "letters")) == [
        ("le", 1)
    ]


def test_file_with_two_jobs_wants_a_name(folder):
    with pytest.raises(UsageError, match=r"two\.py must hold one Job.*Only, Other"):
        load_job("two.py")
    assert type(load_job("two.py:Other")).__name__ == "Other"


def test_module(folder):
    assert type(load_job("job_of_module:Only")).__name__ == "Only"


@pytest.mark.parametrize(
    ("app", "error", "text"),
    [
        ("wordcuont", NotFoundError, "built-in .*wordcount"),
        ("missing.py", NotFoundError, "no such file"),
        ("no_such_module:Job", NotFoundError, "cannot import 'no_such_module'"),
        ("one.py:Absent", NotFoundError, "no Job class called Absent"),
        ("__main__:Job", UsageError, "__main__ is not imported again"),
    ],
)
def test_missing_job_raises_error(folder, app, error, text):
    with pytest.raises(error, match=text):
        load_job(app)


def test_unknown_option(folder):
    with pytest.raises(UsageError, match="no option 'colour'; its options: width"):
        load_job("one.py", (("colour", "red"),))


def test_absolute_names_files_for_other_directories(folder):
    assert absolute_job_name("one.py:Only") == str(folder / "one.py") + ":Only"
    assert absolute_job_name("wordcount") == "wordcount"
    assert absolute_job_name("json:Job") == "json:Job"


def test_options_of_a_wrong_type_are_refused(folder):
    (folder / "one.py").write_text(ONE.replace('{"width": "3"}', '["width"]'))
    with pytest.raises(UsageError, match=r"one\.py: options must be a dict .* not \['width'\]"):
        load_job("one.py")
