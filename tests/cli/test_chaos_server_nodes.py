"""One node of `engine chaos --server`: its losses, its recording, and its shared memory."""

import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest
from support import IN_CI, run

from engine.testing.chaos.keeper import Keeper
from engine.testing.chaos.power_loss.journal import CUT, WRITE
from engine.testing.crash.contents import Contents
from engine.testing.crash.folders import read_tree
from engine.testing.crash.replay import Replay
from engine.testing.crash.tree import ROOT, FileOperation
from engine.testing.kill_tests.server_chaos.faults import AFTER_WRITE, TORN_WRITE
from engine.testing.kill_tests.server_chaos.found_losses import find_losses
from engine.testing.kill_tests.server_chaos.helper import Log
from engine.testing.kill_tests.server_chaos.losses import (
    DATA,
    NAME,
    PART_OF_WRITE,
    Loss,
    cause_of_losses,
    describe_losses,
)
from engine.testing.kill_tests.server_chaos.server import UserServer
from engine.waiting import wait_until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="servers are tested only on Linux"),
]

POWER_LOSS = "power-loss"
NODE = """
import ctypes, os, signal, sys
start = os.open(".", os.O_RDONLY)
os.chdir(sys.argv[1])
libc, L = ctypes.CDLL(None), ctypes.c_long
def write(name, data=b"new", syncs=False):
    with open(name, "ab", 0) as file:
        file.write(data)
        syncs and os.fsync(file)
exec(sys.argv[2])
print("ready")
signal.pause()
"""


class Node:
    """A server that runs some Python code in its folder, which has the file `old`, and waits."""

    def __init__(self, cleanup: ExitStack, code: str) -> None:
        keeper = cleanup.enter_context(Keeper(()))
        self.folder = Path(keeper.folder, "data").resolve()
        self.folder.mkdir()
        (self.folder / "old").write_text("old")
        log = cleanup.enter_context(Log(f"{keeper.folder}/log"))
        command = [sys.executable, "-S", "-c", NODE, str(self.folder), code]
        self.server = UserServer(keeper, command, {}, log, str(self.folder), "")
        cleanup.enter_context(self.server)

    def start(self, moment: str = "") -> None:
        server = self.server
        server.start("for a test", moment)
        wait_until(lambda: server.has_ended() or "ready" in server.log.last_lines(), None)
        assert not server.has_ended(), server.log.last_lines()

    def crash(self, kind: str, seed: int, keep_names: bool = False) -> list[Loss] | None:
        self.start()
        self.server.kill()
        return self.server.lose_power(kind, seed, keep_names)

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.folder.iterdir()}


@pytest.fixture
def new_node() -> Iterator[Callable[[str], Node]]:
    with ExitStack() as cleanup:
        yield lambda code: Node(cleanup, code)


# --- losses --------------------------------------------------------------------------------------

LOSES_ALL_NAMES = 0
"""A seed with which a power loss undoes all unsynced changes of names."""
REPLACE = "write('t', syncs=True); os.rename('t', 'old')"


@pytest.mark.parametrize(
    ("code", "losses"),
    [
        ("write('old', syncs=True)", []),
        ("write('old')", [("old", DATA, True)]),
        ("write('new')", [("new", NAME, True)]),
        ("write('new', syncs=True)", [("new", NAME, False)]),
        ("os.remove('old')", [("old", NAME, True)]),
        ("os.mkdir('d'); write('d/f', syncs=True)", [("d", NAME, False)]),
        (REPLACE, [("old", NAME, True)]),
        (f"{REPLACE}; write('new', syncs=True)", [("new", NAME, False), ("old", NAME, False)]),
    ],
)
def test_power_loss_says_what_it_has_lost(code, losses, new_node) -> None:
    assert new_node(code).crash(POWER_LOSS, LOSES_ALL_NAMES) == losses


@pytest.mark.parametrize("kind", [POWER_LOSS, TORN_WRITE])
def test_milder_model_keeps_all_names(kind, new_node) -> None:
    node = new_node(f"{REPLACE}; write('new')")
    for seed in range(6):
        losses = node.crash(kind, seed, keep_names=True)
        assert {loss.path for loss in losses} <= {"new"}
        assert (sorted(node.files()), node.files()["old"]) == (["new", "old"], b"new")
        node.server.lose_disk()


def test_torn_write_is_named_only_if_a_write_was_torn(new_node) -> None:
    assert {loss.lost for loss in new_node(REPLACE).crash(TORN_WRITE, 0)} == {NAME}
    node = new_node("write('old', b'x' * 2000)")
    assert node.crash(TORN_WRITE, 0) == [("old", PART_OF_WRITE, True)]
    assert len(node.files()["old"]) == 2003


def test_loss_is_data_exactly_if_all_writes_are_whole(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"o" * 1024)
    tree, kinds = read_tree(str(tmp_path)), set()
    node = tree.entries[ROOT]["f"]
    steps = [(WRITE, node, (0, Contents.of(b"a" * 1024))), (CUT, node, 0)]
    steps += [(WRITE, node, (0, Contents.of(b"b" * 1536)))]
    operations = [FileOperation("write", node, "f", "", [step], (0, 0)) for step in steps]
    replay = Replay(tree, operations)
    replay.advance(3)
    for seed in range(200):
        state = replay.torn_state(Random(seed))
        is_whole = bytes(state["f"][2]) in (b"o" * 1024, b"a" * 1024, b"")
        for loss in find_losses(replay, operations, state, 0):
            assert loss == ("f", DATA if is_whole else PART_OF_WRITE, True), seed
            kinds.add(loss.lost)
    assert kinds == {DATA, PART_OF_WRITE}
    assert find_losses(replay, operations, replay.lost_state(), 3) == [("f", DATA, False)]


def test_words_for_losses() -> None:
    data, name = Loss("n1/log", DATA, True), Loss("n1/epoch", NAME, False)
    assert describe_losses([name, data]) == "lost data of n1/log, and the name n1/epoch"
    assert describe_losses([]) == cause_of_losses([]) == ""
    many = [Loss(f"{'x' * 500}{number}", NAME, True) for number in range(1000)]
    assert describe_losses(many).endswith("x1 and 998 more")
    assert len(describe_losses(many)) < 160
    assert cause_of_losses([name]) == (
        "the server does not survive the loss of the name n1/epoch, whose folder was not synced "
        "(unlikely on ext4, XFS and btrfs); --keep-names goes on without losing names"
    )
    assert "--" not in cause_of_losses([data])
    assert "torn" not in cause_of_losses([data, name])
    assert "--only without torn-write" in cause_of_losses([Loss("log", PART_OF_WRITE, True)])


# --- recordings that cannot be right -------------------------------------------------------------

SYNC_BY_AIO = """
import platform, struct
setup, submit = (206, 209) if platform.machine() == "x86_64" else (0, 2)
libc.syscall(L(setup), L(1), ctypes.byref(context := L()))
request = struct.pack("16xH2xI40x", 2, os.open("old", os.O_RDWR))
libc.syscall(L(submit), context, L(1), (ctypes.c_char_p * 1)(request))
"""
REPLACE_FOLDER = "os.rename(here := os.getcwd(), f'{here}2'); os.rename(f'{here}2', here)"


@pytest.mark.parametrize(
    ("code", "problem"),
    [(SYNC_BY_AIO, "through io_uring or Linux's AIO"), (REPLACE_FOLDER, "removes or replaces")],
    ids=["blind", "incomplete"],
)
def test_node_runs_on_without_its_recording(code, problem, new_node) -> None:
    node = new_node(f"write('../starts')\n{code}\nwrite('old')")
    for count in (1, 2):
        node.start(AFTER_WRITE)
        assert (node.folder / "../starts").read_text() == "new" * count
        assert problem in node.server.recording_problem
        node.server.send_signal(signal.SIGSTOP)
        node.server.kill()
        assert (node.server.exit_code, node.server.killed_at) == (-signal.SIGKILL, "")
        assert node.server.lose_power(POWER_LOSS, 0, False) is None
        assert node.files() == {"old": b"old" + b"new" * count}
    node.server.lose_disk()
    assert node.files() == {"old": b"old"}


def test_change_by_another_process_prevents_the_power_loss(new_node) -> None:
    node = new_node("write('old')")
    node.start()
    node.server.kill()
    (node.folder / "foreign").touch()
    assert node.server.lose_power(POWER_LOSS, 0, False) is None
    assert "foreign is not expected" in node.server.recording_problem
    assert node.files() == {"old": b"oldnew", "foreign": b""}
    node.start()


# --- shared memory -------------------------------------------------------------------------------

USE_MEMORY = """
import ctypes, os, signal, sys
libc = ctypes.CDLL(None)
def use(key, flags):
    found = [libc.shmget(key, 1, flags), libc.semget(key, 1, flags), libc.msgget(key, flags)]
    if flags:
        os.makedirs(f"/dev/shm/d{key}", exist_ok=True)
        for path in (f"/dev/shm/f{key}", f"/dev/shm/d{key}/f"):
            open(path, "a").close()
        libc.sem_open(b"s%d" % key, os.O_CREAT, 0o600, 0)
    files = [os.path.exists(f"/dev/shm/{name}{key}") for name in ("d", "f", "sem.s")]
    return sum(one >= 0 for one in found) + sum(files)
"""
MEMORY_NODE = f"""{USE_MEMORY}
found = use(1, 0)
assert use(1, 0o1600) == use(2, 0o1600) == 6
os.write(1, b"found %d\\n" % found)
signal.pause()
"""
OWNER = f"""{USE_MEMORY}
from engine.testing.chaos.keeper import Keeper
from engine.testing.kill_tests.server_chaos.helper import Log
from engine.testing.kill_tests.server_chaos.server import UserServer
from engine.waiting import wait_until

def start():
    server.start("")
    wait_until(lambda: server.has_ended() or "found" in str(log.last_lines()), None)
    print(*log.last_lines(), flush=True)

with Keeper(()) as keeper, Log(f"{{keeper.folder}}/log") as log:
    os.mkdir(folder := os.path.realpath(f"{{keeper.folder}}/data"))
    command = [sys.executable, "-S", "-c", {MEMORY_NODE!r}]
    recorded = folder if "recorded" in sys.argv else ""
    with UserServer(keeper, command, {{}}, log, recorded, "") as server:
        start()
        server.kill()
        start()
        if recorded:
            server.kill()
            server.lose_power("power-loss", 0, False)
            start()
        if "killed" in sys.argv:
            os.kill(os.getpid(), signal.SIGKILL)
"""
MACHINE = f"""{USE_MEMORY}
import subprocess
use(2, 0o1600)
if "forbidden" in sys.argv:
    with open("/proc/sys/user/max_ipc_namespaces", "w") as file:
        file.write("0")
assert libc.prctl(36, 1, 0, 0, 0) == 0  # adopt orphans, to wait for them
subprocess.run([sys.executable, "-c", {OWNER!r}, *sys.argv])
try:
    while os.wait():
        continue
except ChildProcessError:
    print("left", use(1, 0), "of its own and", use(2, 0), "of another program")
"""
OWN_MACHINE = ["unshare", "--map-root-user", "--ipc", "--mount", "sh", "-c"]
OWN_MACHINE += ['mount -t tmpfs tmpfs /dev/shm && exec "$@"', "sh"]


def require_namespaces() -> None:
    if not shutil.which("unshare") or run([*OWN_MACHINE, "true"]).code:
        (pytest.fail if IN_CI else pytest.skip)("user namespaces are forbidden")


@pytest.mark.parametrize("end", ["closed", "killed"])
@pytest.mark.parametrize("folder", ["recorded", "unrecorded"])
@pytest.mark.parametrize("namespaces", ["allowed", "forbidden"])
def test_shared_memory_survives_only_a_kill_of_the_node(namespaces, folder, end) -> None:
    require_namespaces()
    ran = run([*OWN_MACHINE, sys.executable, "-c", MACHINE, namespaces, folder, end])
    starts = ["found 0", "found 6", "found 0"][: 3 if folder == "recorded" else 2]
    assert ran.out.splitlines() == [*starts, "left 0 of its own and 6 of another program"], ran


def test_node_reaches_its_files_under_dev_shm(monkeypatch) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as home, ExitStack() as cleanup:
        script = cleanup.enter_context(tempfile.NamedTemporaryFile(dir="/dev/shm"))
        monkeypatch.setenv("TMPDIR", home)
        monkeypatch.chdir(home)
        code = f"""
import tempfile
open({script.name!r}).close()
os.rename(tempfile.mkstemp()[1], "moved")
os.fsync(os.open(".", os.O_RDONLY))
write("old")
write(relative := f"/proc/self/fd/{{start}}/new")
os.rename(relative, {home!r} + "/renamed")
"""
        node = Node(cleanup, code)
        assert node.folder.is_relative_to(Path(home).resolve())
        for _ in range(2):
            assert node.crash(POWER_LOSS, 0) == [("old", DATA, True)]
        assert node.files() == {"moved": b"", "old": b"old"}
        assert Path(home, "renamed").read_text() == "new"
