"""Replicated classes between replicas and clients of 0.3 and of this release."""

from __future__ import annotations

import os
import signal
import sys
from datetime import datetime

import pytest
from releases.installation import CURRENT
from store_checks import statuses_of, stores_checked  # noqa: F401
from support import WATCHDOG, engine, eventually, import_or_skip

from engine.errors import ConnectionFailed, OutcomeUnknown, RefusedError
from engine.kv.admin.backup import StoreAdminClient
from engine.kv.admin.cluster_control import current_leader
from engine.kv.cluster_config import load_cluster
from engine.replica.client import AdminClient
from engine.replicated import MethodFailed, connect
from engine.replicated.definition import load_class

pytz = import_or_skip("pytz", "test-extras")
SOURCE = """
from collections import defaultdict
from datetime import datetime

import pytz

from engine.replicated import command, query


class Job:
    def __init__(self, name, after):
        self.after, self.name = after, name


class App:
    def __init__(self):
        self.jobs, self.balances, self.value = [], defaultdict(int), None
        self.ballast = "x" * 5000

    @command
    def submit(self):
        self.jobs.append(Job(len(self.jobs), {*self.jobs[-2:], self.ballast}))
        return [self.jobs[-1]] * 2

    @command
    def stamp(self):
        self.value = pytz.timezone("Europe/Berlin").localize(datetime(2030, 7, 1))
        return self.value

    @command
    def nest(self, depth):
        self.value = None
        for _ in range(depth):
            self.value = [self.value]

    @command
    def repeat(self, count):
        return [self.ballast] * count

    @command
    def keep(self, value):
        self.value = value

    @query
    def balance(self, account):
        return self.balances[account]

    @query
    def state(self):
        return len(self.jobs), [*self.balances]
"""


class Group:
    """Three replicas that 0.3 has started, and a client of this release."""

    def __init__(self, installation, folder):
        self.installation, self.folder = installation, folder / "data"
        path = folder / f"app_{folder.name}.py"
        path.write_text(SOURCE)
        self.name = f"{path}:App"
        self.cls = load_class(self.name).cls
        installation.install("0.3")
        self.start()

    def start(self):
        ran = engine("raft", "up", self.name, "--dir", str(self.folder), "--detach")
        assert ran.code == 0, ran.err

    def upgrade(self, number):
        self.installation.install(CURRENT)
        old = statuses_of(self.folder)[number].pid
        os.kill(old, signal.SIGKILL)
        eventually(lambda: getattr(statuses_of(self.folder).get(number), "pid", old) != old)

    def leader(self):
        return eventually(lambda: current_leader(statuses_of(self.folder)), "a leader")

    def elect(self, number):
        replicas = {replica.id: replica for replica in load_cluster(str(self.folder))}

        def leads():
            if (leader := self.leader()) != number:
                with AdminClient(replicas[leader].admin, timeout=WATCHDOG) as admin:
                    try:
                        admin.transfer_leadership(replicas[number].member)
                    except RefusedError:  # it is in progress
                        return False
            return leader == number

        eventually(leads, f"replica {number} to lead")

    def figures(self, name):
        return [dict(one.figures).get(name, 0) for one in statuses_of(self.folder).values()]

    def wait_until_equal(self):
        def states():
            return [(one.commands, one.digest) for one in statuses_of(self.folder).values()]

        eventually(lambda: len(found := states()) == 3 and len({*found}) == 1, "equal digests")

    def old_call(self, *words):
        flags = "--cluster", self.folder, "--timeout", WATCHDOG
        return self.installation.run("0.3", "raft", "call", self.name, *words, *flags)


@pytest.fixture
def group(installation, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    return Group(installation, tmp_path)


def call_all(app):
    """Call the commands whose outcomes or checksums this release computes in another way."""
    app.submit()
    app.submit()
    for call in (app.stamp, lambda: app.repeat(1000), lambda: app.nest(1100), lambda: app.nest(1)):
        try:
            call()
        except MethodFailed as error:
            assert "too large" in str(error) or "too deeply" in str(error)  # noqa: PT017


def test_rolling_upgrade_neither_halts_nor_repairs(group):
    moment = datetime(2030, 1, 1, tzinfo=pytz.utc)
    with connect(group.cls, group.folder, timeout=WATCHDOG) as app:
        call_all(app)
        group.upgrade(1)  # it replays the log of 0.3, and checks the digest that 0.3 has recorded
        for leader in (2, 1):
            group.elect(leader)
            call_all(app)
            group.wait_until_equal()
        assert "datetime.timezone(datetime.timedelta(seconds=7200)" in group.old_call("stamp").out
        with (
            connect(group.cls, group.folder, timeout=0.5) as other,
            pytest.raises((ConnectionFailed, OutcomeUnknown, MethodFailed)),
        ):
            other.keep(moment)
        for number in (2, 3):
            group.upgrade(number)
            call_all(app)
            group.wait_until_equal()
        assert app.repeat(1000) == ["x" * 5000] * 1000
        app.keep(moment)
        assert (app.stamp().tzinfo.zone, app.state()) == ("Europe/Berlin", (10, []))
    assert group.figures("halted") == group.figures("repairs") == [0, 0, 0]
    assert "differs" not in "".join(log.read_text() for log in group.folder.glob("?.log"))


def test_backups_of_both_releases_open_whole_in_the_other(group, tmp_path):
    for old, new, count in (("0.3", CURRENT, 3), (CURRENT, "0.3", 6)):
        with connect(group.cls, group.folder, timeout=WATCHDOG) as app:
            for _ in range(3):
                app.submit()
        run, saved = group.installation.run, tmp_path / f"{old}.backup"
        assert run(old, "kv", "backup", saved, "--cluster", group.folder).code == 0
        assert run(old, "raft", "down", "--dir", group.folder).code == 0
        group.folder = tmp_path / f"from-{old}"
        assert run(new, "kv", "restore", saved, "--dir", group.folder, "--replicas", 1).code == 0
        group.installation.install(new)
        group.start()
        assert group.old_call("state").out == f"({count}, [])\n"


def test_group_that_a_query_has_halted_resumes_with_the_state_of_the_majority(group):
    def is_halted():
        try:
            app.keep(1)
        except RefusedError as error:
            return "has halted" in str(error)

    def changes_the_leader():
        try:
            return app.balance("typo") == 0
        except MethodFailed:  # this call was checked
            return False

    with connect(group.cls, group.folder, timeout=WATCHDOG) as app:
        app.submit()
        eventually(changes_the_leader)
        eventually(is_halted)
        eventually(lambda: group.figures("halted") == [1, 1, 1])
        damaged = next(
            number
            for number, one in statuses_of(group.folder).items()
            if [s.digest for s in statuses_of(group.folder).values()].count(one.digest) == 1
        )
        (replica,) = [one for one in load_cluster(str(group.folder)) if one.id == damaged]
        with StoreAdminClient(replica.admin, timeout=WATCHDOG) as admin:
            admin.take_snapshot()  # so that the change survives a restart
        for number in (1, 2, 3):
            group.upgrade(number)
        eventually(lambda: group.figures("halted") == [0, 0, 0], "the end of the halt")
        group.wait_until_equal()
        group.elect(damaged)
        assert (app.keep(2), app.state()) == (None, (1, []))
        assert "repaired" in (group.folder / f"{damaged}.log").read_text()
