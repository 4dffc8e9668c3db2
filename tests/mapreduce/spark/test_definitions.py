"""The module that executors get for a script or a notebook has the program's values, or none."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from support import import_or_skip, run

EXTRACT = """
from engine.mapreduce.loading.definitions import standalone_source
exec(standalone_source(Some), space := {"__name__": "__main__", "__file__": "copy.py"})
print(*space["Some"]().map("", ""))
"""
NOTEBOOK = """
import json
import os
from IPython.core.interactiveshell import InteractiveShell

for cell in json.load(open("cells.json")):
    InteractiveShell.instance().run_cell(cell, store_history=True)
"""
FIRST = "from engine.mapreduce import Job\nfrom threading import Event\nSparkSession = None"
USES_EVENT = "class Some(Job):\n    def map(self, _, line):\n        yield event.is_set()"
USES_DEFAULT = "class Some(Job):\n    def map(self, _, line, k=K):\n        yield k"


@pytest.mark.parametrize("is_notebook", [False, True], ids=["script", "notebook"])
@pytest.mark.parametrize(
    ("cells", "printed"),
    [
        (["event = Event()", "print(event.is_set(), end='')", USES_EVENT], "FalseFalse\n"),
        (["event = Event()", "event.set()", USES_EVENT], "uses event, which is no plain data and"),
        (["event = Event()\nevent._flag = True", USES_EVENT], "may have changed"),
        (["K = 1", "K = 2", USES_DEFAULT], "2\n"),
        (["K = 1", USES_DEFAULT, "K += 1"], "The definition of Some uses K, which was assigned"),
    ],
)
def test_value_is_that_of_the_program_or_is_refused(tmp_path, cells, printed, is_notebook):
    cells = [FIRST, *cells, EXTRACT]
    Path(tmp_path, "cells.json").write_text(json.dumps(cells))
    Path(tmp_path, "script.py").write_text("\n".join(cells))
    if is_notebook:
        import_or_skip("IPython", "test-extras")
    words = ["-c", NOTEBOOK] if is_notebook else ["script.py"]
    ran = run(
        [sys.executable, *words], cwd=tmp_path, env=os.environ | {"IPYTHONDIR": str(tmp_path)}
    )
    assert ran.out == printed if printed.endswith("\n") else printed in ran.out + ran.err, ran
