"""`--impl` finds a user's adapter in the working directory."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support import run

pytestmark = pytest.mark.processes

ADAPTER = "import pytest\n\ndef make(folder, seed):\n    pytest.exit('my adapter was called')\n"


@pytest.mark.parametrize(
    ("name", "message"),
    [("mine:make", "my adapter was called"), ("absent:make", "there is no module absent in")],
)
def test_adapter_is_imported_from_the_working_directory(
    name: str, message: str, tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text(ADAPTER)
    tests = Path(__file__).parent / "locks/test_lockservice.py"
    # With -P, Python leaves the working directory out of its path, as the program `pytest` does.
    command = [sys.executable, "-P", "-m", "pytest", "-x", "-p", "no:cacheprovider", str(tests)]
    assert message in run([*command, "--impl", name], cwd=tmp_path).out
