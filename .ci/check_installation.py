"""Runs the README's three uses and a store with the `engine` of PATH, in a temporary folder.

Each wheel of a release passes this. It needs only the standard library, and no network.
"""

import csv
import os
import re
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

README = Path(__file__).resolve().parents[1] / "README.md"
WORDS = [f"{a}{b}{c}" for a in "abcdefgh" for b in "äöüßéñ" for c in "ijklmnop"]


def run(command: str, folder: Path, expected_code: int = 0) -> str:
    print("$", command, flush=True)
    path = os.pathsep.join([os.environ["PATH"], os.path.dirname(sys.executable), os.defpath])
    ran = subprocess.run(
        ["/bin/sh", "-e", "-c", command],
        cwd=folder,
        env=os.environ | {"PATH": path},
        stdout=subprocess.PIPE,
        text=True,
    )
    print(ran.stdout, end="", flush=True)
    if ran.returncode != expected_code:
        sys.exit(f"`{command}` exited with code {ran.returncode}.")
    return ran.stdout


def scripts_of_readme() -> list[str]:
    """Return the commands of each example, with a smaller input for the benchmark."""
    text = README.read_text("utf-8").replace("\\\n", "").replace("--size 1G", "--size 2M")
    examples = re.findall(r"(?ms)^```\n(\$ .*?)^```$", text)
    return ["\n".join(re.findall(r"(?m)^\$ (.+)", example)) for example in examples]


def check_uses(folder: Path) -> None:
    (folder / "texts").mkdir()
    expected: Counter[str] = Counter()
    for step in range(1, 9):
        text = (" ".join(WORDS[::step]) + "\n") * 500
        (folder / f"texts/{step}.txt").write_text(text, "utf-8")
        expected.update(text.split())
    count, bench, crash = scripts_of_readme()
    run(count, folder)
    with open(folder / "freq.csv", encoding="utf-8-sig") as table:
        counted = {row["word"]: int(row["count"]) for row in csv.DictReader(table)}
    assert counted == expected, "the counts are wrong"
    assert "MB/s" in run(bench, folder)
    if sys.platform == "linux":
        assert "a.json was overwritten in place" in run(crash, folder, expected_code=1)
    else:
        assert "all runs gave the same bytes" in run("engine mr chaos wordcount texts", folder)


def check_store(folder: Path) -> None:
    started = run("engine kv up --dir store --replicas 1 --redis 127.0.0.1:0 --detach", folder)
    try:
        run("engine kv put --cluster store greeting hello", folder)
        port = int(re.findall(r"127\.0\.0\.1:(\d+)", started)[0])
        with socket.create_connection(("127.0.0.1", port), timeout=300) as connection:
            connection.sendall(b"GET greeting\r\n")
            assert connection.makefile("rb").read(11) == b"$5\r\nhello\r\n"
    finally:
        run("engine kv down --cluster store", folder)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        check_uses(Path(name))
        check_store(Path(name))
