"""The examples of docs/jobs/outputs.md."""

import os
from pathlib import Path

from documented_examples import run_page
from support import engine

PAGE = Path(__file__).resolve().parents[3] / "docs/jobs/outputs.md"


def test_examples(capsys):
    try:
        run_page(PAGE, capsys)
    except BaseException:
        if os.path.isdir("store"):
            engine("kv", "down", "--cluster", "store")
        raise
