"""Each test works in a new folder, in which `data/f` has the line "old"."""

import pytest


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (folder := tmp_path / "data").mkdir()
    (folder / "f").write_text("old\n")
    return folder
