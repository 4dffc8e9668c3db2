"""Distribution archives: an sdist that builds, and a wheel that works without the source tree.

They are built once, from a copy of the tree, with the tools of this environment. The wheel is
installed in an environment of its own, which uses the dependencies of this one.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
import sysconfig
import tarfile
import tempfile
import venv
import zipfile
from pathlib import Path
from typing import NamedTuple

import pytest
from code_rules import ROOT, kernel_sources
from support import QUICK_BUILD, import_or_skip, in_soak, run

from engine import __version__

FOLDERS = ("engine", "ext", "cmd", "datasets", "docs", "tests")
CLEAN = {name: os.environ[name] for name in os.environ if not name.startswith("PYTHON")}


class Built(NamedTuple):
    """Paths of the two archives, and of the repository that they were built from."""

    sdist: Path
    wheel: Path
    repository: Path


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Built:
    import_or_skip("build", "build")
    import_or_skip("Cython", "build")
    if int(import_or_skip("setuptools", "build").__version__.partition(".")[0]) < 77:
        import_or_skip("setuptools_77_or_later", "build")
    copy = tmp_path_factory.mktemp("tree")
    ignored = shutil.ignore_patterns("*.so", "__pycache__", ".*", "out", "*.egg-info")
    for folder in FOLDERS:
        if (ROOT / folder).is_dir():
            shutil.copytree(ROOT / folder, copy / folder, ignore=ignored)
    shutil.copytree(ROOT / ".ci", copy / ".ci", symlinks=True)
    for path in ROOT.iterdir():
        if path.is_file() and not path.name.startswith("."):
            shutil.copy(path, copy)
    author = ["-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]
    for verb in (["init"], ["add", "."], [*author, "commit", "-m", "tree"]):
        assert run(["git", *verb], cwd=copy).code == 0
    dist = tmp_path_factory.mktemp("dist")
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", str(dist), str(copy)]
    ran = run(command, env=os.environ | QUICK_BUILD, timeout=None)
    assert ran.code == 0, ran.out[-4000:] + ran.err[-4000:]
    return Built(next(dist.glob("*.tar.gz")), next(dist.glob("*.whl")), copy)


@pytest.fixture(scope="module")
def installed(built: Built, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the `bin` folder of an environment with the wheel and the current dependencies."""
    home = tmp_path_factory.mktemp("venv")
    venv.create(home, with_pip=False, symlinks=True)
    python = home / "bin/python"
    ran = run(
        [
            sys.executable,
            "-m",
            "pip",
            "--python",
            str(python),
            "install",
            "--quiet",
            "--no-deps",
            "--no-index",
            "--no-compile",
            str(built.wheel),
        ]
    )
    assert ran.code == 0, ran.err
    # A plain path, so .pth files there, including that of an editable engine, are ignored.
    where = "import sysconfig; print(sysconfig.get_path('purelib'))"
    packages = Path(run([str(python), "-c", where]).out.strip())
    (packages / "borrowed.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return home / "bin"


def test_sdist_holds_what_a_build_needs(built: Built) -> None:
    with tarfile.open(built.sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    sources = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("ext/*/*.*")}
    assert sources == {name for name in names if name.startswith("ext/") and "." in name}
    assert {"setup.py", "pyproject.toml", "LICENSE", "README.md", "cmd/main.py"} <= names
    assert {"Makefile", "constraints.txt", ".ci/wheel.py", ".ci/prerequisites.py"} <= names
    assert not [name for name in names if name.endswith((".so", ".pyc"))]
    drivers = {f"tests/kernels/{name}_driver.c" for name in ("words/word_count", "inputs/line")}
    drivers.add("tests/fuzz/fields_driver.c")
    written_by_hand = {"ext/power_loss/power_loss.c", *drivers}
    assert {name for name in names if name.endswith(".c")} == written_by_hand


def test_wheel_holds_the_program_and_no_source(built: Built) -> None:
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    with zipfile.ZipFile(built.wheel) as archive:
        names = set(archive.namelist())
    for path in kernel_sources():
        assert f"engine/kernels/{path.stem}{suffix}" in names
        assert f"engine/kernels/{path.stem}.pyi" in names
    if platform.libc_ver()[0] == "glibc":
        assert f"engine/kernels/power_loss{suffix}" in names
    modules = [path.relative_to(ROOT).as_posix() for path in (ROOT / "engine").rglob("*.py")]
    commands = [f"engine_{path.relative_to(ROOT)}" for path in (ROOT / "cmd").rglob("*.py")]
    for pattern in ("*.lua", "static/*"):
        modules += [path.relative_to(ROOT).as_posix() for path in (ROOT / "engine").rglob(pattern)]
    assert {"engine/py.typed", *modules, *commands} <= names
    folders = {name.split("/")[0] for name in names}
    listed = {"engine", "engine_cmd", "engine_datasets"}
    assert folders == listed | {f"engine-{__version__}.dist-info"}
    assert not [name for name in names if name.endswith((".pyx", ".pxi", ".pxd", ".h", ".c"))]
    assert "none-any" not in built.wheel.name


def test_installed_program_works_elsewhere(installed: Path, tmp_path: Path) -> None:
    ran = run([str(installed / "engine"), "--version"], cwd=tmp_path, env=CLEAN)
    assert (ran.code, ran.out) == (0, f"engine {__version__}\n"), ran.err
    where = (
        "import cmd, pdb, engine.kernels.words as w, engine_cmd.main as m; "
        "print(w.__file__, m.__file__)"
    )
    ran = run([str(installed / "python"), "-c", where], cwd=tmp_path, env=CLEAN)
    assert ran.code == 0, ran.err
    assert all(path.startswith(str(installed.parent)) for path in ran.out.split()), ran.out
    ran = run([str(installed / "engine"), "doctor"], cwd=tmp_path, env=CLEAN)
    assert ran.code == 0, ran.out


@pytest.mark.parametrize("on", ["inline", "local"])
def test_installed_program_counts_words(installed: Path, tmp_path: Path, on: str) -> None:
    (tmp_path / "a.txt").write_text("to be or not to be\n")
    (tmp_path / "b.txt").write_text("not to worry\n")
    command = [str(installed / "engine"), "mr", "run", "wordcount", "a.txt", "b.txt", "--out", "o"]
    command += ["--on", on, "--top", "2", "--reducers", "3"]
    ran = run(command, cwd=tmp_path, env=CLEAN)
    assert ran.code == 0, ran.err
    assert ran.out.splitlines()[1:] == ["3  to", "2  be"]
    lines = [
        line
        for part in range(3)
        for line in (tmp_path / f"o/mr-out-{part}").read_text().splitlines()
    ]
    assert sorted(lines) == ["be 2", "not 2", "or 1", "to 3", "worry 1"]


PLUGIN_USER = """
def test_store(engine_store):
    import engine.kv.client.store as module

    engine_store.kill_leader()
    assert engine_store.client(timeout=None).put("key", "value")
    assert "@pytest_ar" not in vars(module), "pytest has rewritten the assertions of engine"
"""


def test_installed_kill_tests_need_no_compiler(installed: Path, tmp_path: Path) -> None:
    options = {"cwd": tmp_path, "env": {**CLEAN, "PATH": str(installed)}}
    (tmp_path / "test_user.py").write_text(PLUGIN_USER)
    in_program = "import engine, pytest; raise SystemExit(pytest.main())"
    ran = run(["python", "-c", in_program], **options)
    assert (ran.code, "already imported" in ran.out) == (0, False), ran.out
    assert run(["engine", "chaos", "--", "engine", "kv", "get", "none"], **options).code == 1
    if platform.libc_ver()[0] == "glibc":
        flags = "--evidence", "run", "--replicas", "3", "--only", "power-loss", "--seconds", "1"
        ran = run(["engine", "chaos", *flags, "--patience", "6"], **options)
        assert ran.code in (0, 5), ran  # a busy machine does too little for a verdict
        assert "power-loss" in ran.out


def ordinary_user(home: Path) -> dict[str, object]:
    """Return the options with which a command runs without root, as the owner of a folder."""
    if os.geteuid() != 0:
        return {}
    if not all(one.stat().st_mode & 1 for one in Path(sys.executable).resolve().parents):
        pytest.skip("only root can run this Python")
    os.chown(home, 65534, 65534)
    return {"user": 65534, "group": 65534, "extra_groups": []}


@pytest.mark.processes
@pytest.mark.parametrize(
    ("installer", "source"),
    [
        ("pip", "git"),
        ("uv", "wheel"),
        pytest.param("pip", "wheel", marks=in_soak),
        pytest.param("uv", "git", marks=in_soak),
    ],
)
def test_ordinary_user_runs_the_three_uses(built: Built, installer: str, source: str) -> None:
    python = os.path.realpath(sys.executable)
    package = built.wheel if source == "wheel" else f"git+{built.repository.as_uri()}"
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        user = ordinary_user(home := Path(folder))
        if installer == "pip":
            # The user may be unable to follow the link through which this environment was made.
            assert run([python, "-m", "venv", "--without-pip", home]).code == 0
            command = [sys.executable, "-m", "pip", "--python", home / "bin/python", "install"]
        else:
            command = [import_or_skip("uv", "test-extras").find_uv_bin(), "tool", "install"]
            command += ["--python", python, "--no-cache", "--compile-bytecode"]
        pinned = ROOT / "constraints.txt"
        command += ["--constraint", pinned, "--build-constraint", pinned, package]
        places = {"UV_TOOL_DIR": f"{home}/tools", "UV_TOOL_BIN_DIR": f"{home}/bin"}
        ran = run(command, cwd=home, env=CLEAN | QUICK_BUILD | places, timeout=None)
        assert ran.code == 0, ran.err[-4000:]
        shutil.copy(ROOT / "README.md", home)
        check = shutil.copy(ROOT / ".ci/check_installation.py", home / "bin")
        options = {"cwd": home, "env": {"PATH": f"{home}/bin", "HOME": folder}, **user}
        ran = run([python, check], **options)
        assert ran.code == 0, ran.out + ran.err
        advice = run(["engine", "count", "README.md", "--out", "a.parquet"], **options).err
        assert f" {'uv' if installer == 'uv' else '-m'} pip install " in advice


def test_installed_crash_test_needs_no_root(built: Built) -> None:
    """The wheel is unpacked outside of pytest's folders, which another user cannot read."""
    python = os.path.realpath(sys.executable)
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, zipfile.ZipFile(built.wheel) as wheel:
        wheel.extractall(home := Path(folder))
        for name in ("msgpack", "psutil"):
            shutil.copytree(Path(sysconfig.get_path("platlib"), name), home / name)
        options = {"cwd": home, "env": {"PATH": "/nowhere"}, **ordinary_user(home)}
        (home / "save.py").write_text(
            "import os\nprint(1, file=open('t', 'w'))\nos.rename('t', 'data/f')"
        )
        crash = f"{python} -m engine crash --dir data --check 'test -s data/f' --html page.html"
        script = f"/bin/mkdir data; echo 0 > data/f; {crash} -- {python} save.py"
        ran = run(["/bin/sh", "-c", script], **options)
        assert ran.code == 1, ran
        assert ran.out.startswith("f was renamed before its data was synced\n  at      save.py:3")
        assert (home / "data/f").read_text() == "0\n"
        assert "Timeline" in (home / "page.html").read_text()


def test_a_build_without_kernels_stops(tmp_path: Path) -> None:
    """A wheel without kernels would install successfully and then fail at its first import."""
    import_or_skip("Cython", "build")
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "ext").mkdir()
    ran = run([sys.executable, "setup.py", "--version"], cwd=tmp_path)
    assert ran.code == 1
    assert "No ext/*/*.pyx found" in ran.err
