"""The command lines of `engine lock`, `engine view` and `engine pb`: processes, output, exit codes.

Servers, and clients in longer tests, are separate processes. Tables of errors run in this process,
where a command takes a millisecond.
"""

from __future__ import annotations

import json
import os
import signal
import stat
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from harness import Program, programs
from in_process import InProcess
from lab_runner import PATIENT_SERVER
from support import WATCHDOG, CommandResult, engine, engine_command, eventually

from engine.rpc import RetryingCall
from engine.testing.chaos.proxy.client import Proxy

pytestmark = pytest.mark.processes

TCP = "tcp://127.0.0.1:*"
PATIENTLY = ("--timeout", str(WATCHDOG))
ELSEWHERE = "tcp://192.0.2.1:9"
"""An address for documentation (RFC 5737) that no machine has."""


class Served(NamedTuple):
    """A ready server, and its address."""

    program: Program
    address: str


Serve = Callable[..., Served]


@pytest.fixture
def serve(tmp_path: Path, folder: Path) -> Iterator[Serve]:
    """Return a function: `serve("lock", …)` runs `engine lock serve … --json` during the test.

    The server listens in `folder` by default, because a killed server, as all are in the end, would
    leave its private folder behind. A `patient` one takes no silent server for dead.
    """
    with programs(tmp_path) as start:
        servers: list[Program] = []

        def started(family: str, *flags: str, patient: bool = False) -> Served:
            if "--listen" not in flags:
                flags = (*flags, "--listen", f"ipc://{folder}/{len(servers)}")
            code = Path(PATIENT_SERVER).read_text() if patient else None
            server = start(family, "serve", *flags, "--json", code=code)
            servers.append(server)
            line = server.announcement()
            assert line == {"address": line["address"], "pid": server.pid}
            return Served(server, line["address"])

        yield started
        for server in servers:
            assert server.process.poll() in (None, 0, -signal.SIGKILL), server.stderr()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a private folder for sockets and tokens."""
    made = tmp_path / "run"
    made.mkdir(mode=0o700)
    return made


def client(*arguments: str) -> CommandResult:
    """Run a client's command in a new process."""
    return engine(*arguments, *PATIENTLY)


def run_with_stdin(text: str, *arguments: str) -> CommandResult:
    """Run `engine …` with this text on stdin."""
    ended = subprocess.run(
        engine_command(*arguments, *PATIENTLY),
        input=text,
        capture_output=True,
        text=True,
        check=False,
    )
    return CommandResult(ended.returncode, ended.stdout, ended.stderr)


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> InProcess:
    return InProcess(capsys)


# --- whole sequences -----------------------------------------------------------------------------


def test_lock_commands(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """Take a lock twice and free it twice, with text and JSON output."""
    backup = serve("lock", "--backup")
    primary = serve("lock", "--primary", "--peer", backup.address, patient=True)
    monkeypatch.setenv("ENGINE_CLUSTER", f"{primary.address},{backup.address}")
    story = [
        ("acquire", 0, "printer: acquired\n", {"acquired": True}),
        ("acquire", 3, "printer: held already\n", {"acquired": False}),
        ("release", 0, "printer: released\n", {"released": True}),
        ("release", 3, "printer: free already\n", {"released": False}),
    ]
    for verb, code, words, _ in story:
        assert client("lock", verb, "printer") == (code, words, "")
    for verb, code, _, output in story:
        ran = client("lock", verb, "printer", "--json")
        assert (ran.code, ran.err) == (code, "")
        assert json.loads(ran.out) == {"name": "printer", **output, "error": None}
    other = ("--cluster", serve("lock", "--primary").address)
    codes = [client("lock", "acquire", "ключ ß", *flags).code for flags in ((), other, other)]
    assert codes == [0, 0, 3]


def test_views_and_a_store(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start a store server by server, and use it."""
    views = serve("view", patient=True)
    monkeypatch.setenv("ENGINE_CLUSTER", views.address)
    assert client("view", "get") == (0, "view 0: primary none, backup none\n", "")
    first = serve("pb", "--cluster", views.address)
    assert client("pb", "put", "greeting", "hello") == (0, "", "")
    assert client("view", "get") == (0, f"view 1: primary {first.address}, backup none\n", "")
    second = serve("pb", "--cluster", views.address)
    eventually(lambda: view(views.address)["backup"] == second.address, description="a backup")
    assert client("pb", "append", "greeting", " world", "--json").out == (
        '{"key": "greeting", "error": null}\n'
    )
    assert client("pb", "get", "greeting") == (0, "hello world\n", "")
    members = {"primary": first.address, "backup": second.address}
    assert view(views.address) == {"number": 2, **members, "error": None}


def view(address: str) -> dict[str, Any]:
    ran = client("view", "get", "--cluster", address, "--json")
    assert ran.code == 0, ran
    output: dict[str, Any] = json.loads(ran.out)
    return output


def test_values_keep_their_bytes(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """Values come from the command line or from stdin, with any bytes, and may be missing."""
    views = serve("view")
    serve("pb", "--cluster", views.address)
    monkeypatch.setenv("ENGINE_CLUSTER", views.address)
    text = "zwei Zeilen,\nüber \N{SNOWMAN}\n"
    assert run_with_stdin(text, "pb", "put", "k", "-") == (0, "", "")
    assert client("pb", "get", "k") == (0, text + "\n", "")
    assert run_with_stdin("mehr", "pb", "append", "k", "-").code == 0
    assert json.loads(client("pb", "get", "k", "--json").out) == {
        "key": "k", "value": text + "mehr", "error": None,
    }  # fmt: skip
    assert client("pb", "put", "k", "").code == 0
    assert client("pb", "get", "k") == (0, "\n", "")
    ran = client("pb", "get", "nothing")
    assert (ran.code, ran.out) == (3, "")
    assert "no key 'nothing'" in ran.err
    ran = client("pb", "get", "nothing", "--json")
    assert (ran.code, ran.err) == (3, "")
    assert json.loads(ran.out) == {"key": "nothing", "value": None, "error": None}


def test_store_is_found_by_engine_cluster(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """A store server finds the view service in the same way as clients."""
    views = serve("view")
    monkeypatch.setenv("ENGINE_CLUSTER", views.address)
    server = serve("pb")
    eventually(lambda: view(views.address)["primary"] == server.address, description="a primary")


# --- servers -------------------------------------------------------------------------------------

SERVERS = {
    "lock": ("lock", "--primary"),
    "view": ("view",),
    "pb": ("pb", "--cluster", "ipc:///nowhere/here"),
}


@pytest.mark.parametrize("name", SERVERS)
def test_server_prints_its_address(name: str, tmp_path: Path, folder: Path) -> None:
    """Without `--json` it is a sentence on stderr."""
    family, *flags = SERVERS[name]
    address = f"ipc://{folder}/s"
    with programs(tmp_path) as start:
        server = start(family, "serve", *flags, "--listen", address)
        eventually(lambda: server.stderr().endswith("\n"), description="its sentence")
        assert server.stderr().startswith("engine: ")
        assert server.stderr().endswith(f" at {address}\n")
        assert server.stdout() == ""


@pytest.mark.parametrize("name", SERVERS)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda n: n.name)
def test_signal_ends_a_server(serve: Serve, name: str, number: signal.Signals) -> None:
    """The server prints nothing, exits with 0, and removes its folder."""
    family, *flags = SERVERS[name]
    server, address = serve(family, *flags, "--listen", "ipc://*")
    private = os.path.dirname(address.removeprefix("ipc://"))
    assert stat.S_IMODE(os.stat(private).st_mode) == 0o700
    server.process.send_signal(number)
    assert server.wait() == 0
    assert server.stderr() == ""
    assert not os.path.exists(private)


def test_ended_server_leaves_no_socket(serve: Serve, folder: Path) -> None:
    """Sockets in a folder of the user are removed as well."""
    servers = [serve(family, *flags).program for family, *flags in SERVERS.values()]
    assert len(os.listdir(folder)) == len(servers)
    for server in servers:
        server.process.terminate()
    assert [server.wait() for server in servers] == [0, 0, 0]
    assert os.listdir(folder) == []


def test_address_in_use_is_reported(serve: Serve, folder: Path, cli: InProcess) -> None:
    """A second server is refused, and the first continues; a socket of a killed server is
    replaced."""
    address = f"ipc://{folder}/s"
    first = serve("lock", "--primary", "--listen", address)
    for family, *flags in SERVERS.values():
        cli.fails(6, "listens at", family, "serve", *flags, "--listen", address)
    acquire = ("lock", "acquire", "a", "--cluster", address, *PATIENTLY)
    assert cli(*acquire).code == 0
    first.program.kill()
    serve("lock", "--primary", "--listen", address)
    assert cli(*acquire).code == 0


# --- tokens --------------------------------------------------------------------------------------


def test_token_is_created_and_required(serve: Serve, folder: Path, cli: InProcess) -> None:
    """On loopback TCP the first server creates the token, and all others read it."""
    token = folder / "token"
    views = serve("view", "--listen", TCP, "--token", str(token), patient=True)
    assert stat.S_IMODE(token.stat().st_mode) == 0o600
    written = token.read_text()
    assert views.address.startswith("tcp://127.0.0.1:")
    there = ("--cluster", views.address)
    address = (*there, "--token", str(token))
    for _ in range(2):
        serve("pb", *address, "--listen", TCP)
    address += PATIENTLY
    assert token.read_text() == written
    eventually(lambda: json.loads(cli("view", "get", *address, "--json").out)["backup"])
    assert cli("pb", "put", "k", "v", *address) == (0, "", "")
    assert cli("pb", "get", "k", *address) == (0, "v\n", "")
    cli.fails(6, "token", "pb", "get", "k", *there)
    cli.fails(3, "no token file", "pb", "get", "k", *there, "--token", f"{token}-none")
    token.chmod(0o644)
    cli.fails(6, "chmod 600", "pb", "get", "k", *address)
    cli.fails(6, "chmod 600", "view", "serve", "--listen", TCP, "--token", str(token))


def test_locks_over_tcp(serve: Serve, folder: Path, cli: InProcess) -> None:
    """Primary, backup and client use one token."""
    token = ("--token", str(folder / "token"))
    backup = serve("lock", "--backup", "--listen", TCP, *token)
    primary = serve(
        "lock", "--primary", "--peer", backup.address, "--listen", TCP, *token, patient=True
    )
    there = ("--cluster", f"{primary.address},{backup.address}", *token, *PATIENTLY)
    assert cli("lock", "acquire", "a", *there).code == 0
    assert cli("lock", "acquire", "a", *there).code == 3


def test_wrong_token(serve: Serve, folder: Path, cli: InProcess) -> None:
    """The error is reported at once, and not after the timeout.

    The client cannot know which side has the wrong token, so both exit codes 4 and 6 are correct.
    """
    address = serve("lock", "--primary", "--listen", TCP, "--token", str(folder / "ours")).address
    serve("view", "--listen", TCP, "--token", str(folder / "theirs"))
    wrong_token = ("--cluster", address, "--token", str(folder / "theirs"), "--timeout", "never")
    ran = cli("lock", "acquire", "a", *wrong_token)
    assert ran.code in (4, 6), ran
    assert "token" in ran.err, ran.err
    right = ("--cluster", address, "--token", str(folder / "ours"), *PATIENTLY)
    assert cli("lock", "acquire", "a", *right).code == 0, "it was taken without a token"


# --- errors --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "word"),
    [
        ("lock acquire a", "PRIMARY,BACKUP"),
        ("lock release", "NAME"),
        ("lock acquire a --cluster ipc:///x,ipc:///y,ipc:///z", "PRIMARY[,BACKUP]"),
        (f"lock acquire {'a' * 513} --cluster ipc:///x", "512"),
        ("lock serve", "--primary"),
        ("lock serve --primary --backup", "--backup"),
        ("lock serve --backup --peer ipc:///x", "--peer"),
        ("lock serve --primary --listen ipc:///nowhere/here/s", "/nowhere/here/s"),
        ("lock serve --primary --listen ipc://", "0 bytes"),
        ("lock take a", "acquire"),
        ("view get", "VIEWS"),
        ("view get extra --cluster ipc:///x", "extra"),
        ("view get --cluster ipc:///x --timeout 0", "'0'"),
        ("view get --cluster ipc:///x --timeout soon", "'soon'"),
        ("view get --cluster ipc:///x --via nonsense", "ADDRESS=WAY"),
        ("pb serve", "VIEWS"),
        ("pb get k", "VIEWS"),
        ("pb put k --cluster ipc:///x", "VALUE"),
        (f"pb get {'k' * 513} --cluster ipc:///x", "512"),
        (f"pb put k {'v' * (2**20 + 1)} --cluster ipc:///x", "1,048,576"),
        ("pb delete k", "append"),
    ],
    ids=lambda text: text[:40],
)
def test_usage_errors_have_exit_code_2(cli: InProcess, line: str, word: str) -> None:
    """They are reported before any request is sent."""
    cli.fails(2, word, *line.split())


def test_empty_name(cli: InProcess) -> None:
    """A lock needs a name."""
    cli.fails(2, "name", "lock", "acquire", "", "--cluster", "ipc:///x")


@pytest.mark.parametrize("family", ["lock", "view", "pb"])
def test_verbs_are_listed(cli: InProcess, family: str) -> None:
    """A command group without a verb is a usage error that lists the verbs."""
    alone, sent = cli(family), cli(family, "--help")
    assert (alone.code, sent.code) == (2, 0)
    assert alone.out == sent.out != ""
    assert "examples:" in sent.out


@pytest.mark.parametrize("line", ["lock acquire a", "lock release a", "view get", "pb put k v"])
def test_missing_server_is_reported(cli: InProcess, folder: Path, line: str) -> None:
    """Exit code 4 means that nothing was executed."""
    there = ("--cluster", f"ipc://{folder}/s", "--timeout", "0.2")
    cli.fails(4, f"{folder}/s", *line.split(), *there)


def test_missing_primary_is_reported(serve: Serve, cli: InProcess) -> None:
    """The view service runs, but no store server: exit code 4 as well."""
    there = ("--cluster", serve("view").address, "--timeout", "0.2")
    cli.fails(4, "nothing was done", "pb", "put", "k", "v", *there)


def check_lost_answer(cli: InProcess, server: str, *line: str) -> None:
    """Check a request whose answer is lost, and whose timeout expires right then: exit code 5."""
    step = RetryingCall.step

    def step_and_expire(call: RetryingCall[Any], now: int, events: Any) -> None:
        if call.maybe_executed and proxy.total("client", "server").replies:
            call._deadline = now
        step(call, now, events)

    with Proxy() as proxy, pytest.MonkeyPatch.context() as patch:
        patch.setattr(RetryingCall, "step", step_and_expire)
        via = ("--via", f"{server}={proxy.link('client', 'server', server)}")
        proxy.drop_reply("client", "server", hide_exit_seconds=600)
        ran = cli(*line, *via, "--json")
    assert (ran.code, ran.err) == (5, ""), ran
    output = json.loads(ran.out)
    assert output == {"error": output["error"], "exit_code": 5, "detail": ""}
    assert "may have been done" in output["error"]


def test_unknown_outcome_of_a_lock(serve: Serve, cli: InProcess) -> None:
    address = serve("lock", "--primary").address
    line = ("lock", "acquire", "a", "--cluster", address, *PATIENTLY)
    check_lost_answer(cli, address, *line)
    assert cli(*line).code == 3


def test_unknown_outcome_of_a_put(serve: Serve, cli: InProcess) -> None:
    there = ("--cluster", serve("view").address)
    address = serve("pb", *there).address
    there += PATIENTLY
    assert cli("pb", "put", "k", "old", *there).code == 0
    check_lost_answer(cli, address, "pb", "put", "k", "new", *there)
    assert cli("pb", "get", "k", *there) == (0, "new\n", "")


@pytest.mark.parametrize(
    ("line", "word"),
    [
        (f"lock acquire a --cluster {ELSEWHERE} --token t", "loopback"),
        (f"view get --cluster {ELSEWHERE} --token t", "loopback"),
        (f"pb get k --cluster {ELSEWHERE} --token t", "loopback"),
        ("lock serve --primary --listen tcp://0.0.0.0:* --token t", "loopback"),
        ("view serve --listen tcp://0.0.0.0:* --token t", "loopback"),
        ("view serve --listen udp://somewhere", "loopback"),
        (f"view serve --listen {TCP}", "token"),
    ],
)
def test_refused_addresses(
    cli: InProcess, monkeypatch: Any, tmp_path: Path, line: str, word: str
) -> None:
    """Data never leaves this machine, and no port opens without a token: exit code 6."""
    monkeypatch.chdir(tmp_path)
    cli.fails(6, word, *line.split())


def test_world_accessible_socket_folder_is_refused(
    cli: InProcess, folder: Path, tmp_path: Path
) -> None:
    """Other users could send commands there: exit code 6."""
    folder.chmod(0o755)
    for family, *flags in SERVERS.values():
        line = (family, "serve", *flags, "--listen", f"ipc://{folder}/s")
        cli.fails(6, "open to other users", *line)
