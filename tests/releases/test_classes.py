"""Replicated classes between replicas and clients of the previous release and of this one."""

from __future__ import annotations

import os
import signal
import sys
from datetime import datetime

import pytest
from releases.builds import PREVIOUS
from releases.installation import CURRENT
from store_checks import statuses_of, stores_checked  # noqa: F401
from support import WATCHDOG, engine, eventually, import_or_skip

from engine.errors import RefusedError
from engine.kv.admin.cluster_control import current_leader
from engine.kv.cluster_config import load_cluster
from engine.replica.client import AdminClient
from engine.replicated import connect
from engine.replicated.calls import MethodFailed
from engine.replicated.definition import load_class

pytz = import_or_skip("pytz", "test-extras")
SOURCE = """
from datetime import datetime

import pytz

from engine.replicated import command, query


class Job:
    def __init__(self, name, after):
        self.after, self.name = after, name


class App:
    def __init__(self):
        self.jobs, self.value = [], None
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
    def repeat(self, count):
        return [self.ballast] * count

    @command
    def keep(self, value):
        self.value = value

    @query
    def state(self):
        return len(self.jobs)
"""


class Group:
    """Three replicas that the previous release has started, and a client of this release."""

    def __init__(self, installation, folder, source=SOURCE):
        self.installation, self.folder = installation, folder / "data"
        path = folder / f"app_{folder.name}.py"
        path.write_text(source)
        self.name = f"{path}:App"
        self.cls = load_class(self.name).cls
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
        return self.installation.run(PREVIOUS, "raft", "call", self.name, *words, *flags)


@pytest.fixture
def group(installation, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    return Group(installation, tmp_path)


def call_all(app):
    """Call commands whose arguments and results need the extended encoding."""
    app.submit()
    app.submit()
    app.keep(datetime(2030, 1, 1, tzinfo=pytz.utc))
    assert app.stamp().tzinfo.zone == "Europe/Berlin"
    assert app.repeat(1000) == ["x" * 5000] * 1000


def test_rolling_upgrade_neither_halts_nor_repairs(group):
    with connect(group.cls, group.folder, timeout=WATCHDOG) as app:
        call_all(app)
        group.upgrade(1)  # it replays the log, and checks the digest that was recorded
        for leader in (2, 1, 3):
            group.elect(leader)
            call_all(app)
            group.wait_until_equal()
            assert "Europe/Berlin" in group.old_call("stamp").out
        for number in (2, 3):
            group.upgrade(number)
            call_all(app)
            group.wait_until_equal()
        assert app.state() == 12
    assert group.figures("halted") == group.figures("repairs") == [0, 0, 0]
    assert "differs" not in "".join(log.read_text() for log in group.folder.glob("?.log"))


LOSSY = """
from datetime import datetime, time

import pytz
from dateutil import tz

from engine.replicated import command, query

cache = {}


class App:
    def __init__(self):
        self.value = datetime(2030, 1, 1, tzinfo=tz.tzstr("EST5EDT"))

    @command
    def stamp(self):
        cache[len(cache)] = 1
        return self.value

    @command
    def opening(self):
        return time(9, tzinfo=pytz.timezone("Europe/Berlin"))

    @query
    def state(self):
        return len(cache)
"""
"""A class of which the previous release loses a zone and a variable in its snapshots."""


def test_log_of_a_class_with_lossy_snapshots_opens(installation, tmp_path, monkeypatch):
    import_or_skip("dateutil", "test-extras")
    monkeypatch.setattr(sys, "path", [*sys.path])
    group = Group(installation, tmp_path, LOSSY)
    with connect(group.cls, group.folder, timeout=WATCHDOG) as app:
        assert (app.stamp().year, app.opening().tzinfo) == (2030, None)
        group.upgrade(1)
        group.elect(1)
        with pytest.raises(MethodFailed, match="zone of type tzstr"):
            app.stamp()
        assert (app.state(), app.opening().tzinfo is None) == (2, False)
        group.wait_until_equal()
    assert group.figures("halted") == group.figures("repairs") == [0, 0, 0]
