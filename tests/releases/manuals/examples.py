"""How each code block of the previous release's manual is run, or why it is left out.

Only listed blocks run, since others reach for hosts or install services.
"""

from __future__ import annotations

from releases.manuals.steps import Command, Edit, File, Program, Script, Session, Step

STORE = Command("engine kv up --dir store --detach")
PYTEST = "python -m pytest -q examples.py"
UP = "replica 1 …\nreplica 2 …\nreplica 3 …\nengine kv status --cluster store\n"
SHARDS = "…\n1\nconfiguration 1, 16 shards\ngroup 1: owns 8 shards…\ngroup 2: owns 8 shards…\n…"
EVENTS = "token …\n… b'users/2' b'Grace'\n… b'users/2' b'Grace Hopper'"
USERS = f"[b'Ada', b'Grace']\ncompare-and-set succeeded\n{EVENTS}"

NO_SPARK = Edit(
    "local workers stand in for the cluster, which the suite `spark` has",
    {" --on spark://master:7077": "", ', on="spark://master:7077"': ""},
)
FREE_PORT = Edit(
    "a fixed port may be in use",
    {
        "--redis 6379": "--redis $PORT",
        "-p 6380": "-p $((PORT + 1))",
        "cli eval": "cli -p $PORT eval",
    },
)
OWN_SOCKETS = Edit("the folder does not exist", {"/run/me": "$PWD"})
DETACHED = Edit("it would run until Ctrl-C", {" up ": " up --detach "})
ONE_LINE = Edit("a session has one line for each command", {"\\\n": ""})
RANDOM_FOLDER = Edit(
    "the folder's name is random, and a finding names its loss",
    {"k2f8x1qa": "…", "before the rename\n": "before the rename\n  lost    data\n…\n"},
)
ANSWER_FIRST = Edit("a report begins with its answer", {"wordcount on": "…\nwordcount on"})

WHOLE_PAGES = {
    "docs/jobs/batches": "mapreduce/test_batches.py",
    "docs/jobs/counting": "project/test_documentation.py",
    "docs/jobs/csv": "mapreduce/inputs/test_csv_settings.py",
    "docs/jobs/fields": "project/test_documentation.py",
    "docs/jobs/outputs": "mapreduce/outputs/test_outputs_page.py",
    "docs/jobs/parquet": "mapreduce/inputs/test_parquet_input.py",
    "docs/jobs/pipelines": "mapreduce/test_steps.py",
    "docs/jobs/programs": "mapreduce/loading/test_sent_values.py",
    "docs/jobs/words": "project/test_documentation.py",
    "docs/jobs/writing": "project/test_documentation.py",
}
"""Pages that run as they are printed, each with the file whose test runs today's page."""

STEPS: dict[str, list[Step | Command]] = {
    "README": [Session(3, code=1, edit=ONE_LINE)],
    "docs/instruments/crash": [
        File(0, "save.py"), Session(1, code=1, edit=RANDOM_FOLDER), File(2),
        Command(PYTEST, "…\n1 passed…"),
    ],
    "docs/instruments/kill-tests": [File(0), Command(PYTEST, "…\n2 passed…"), Program(1, "")],
    "docs/instruments/verify": [File(0, "history.jsonl"), Script(1, "linearizable: 2 operations…")],
    "docs/internals/labs": [
        Script(0, "printer: acquired", edit=OWN_SOCKETS), Script(2, "view 0…", edit=OWN_SOCKETS),
        *(Session(block, code=1, is_excerpt=True) for block in (1, 3, 5)),
    ],
    "docs/jobs/inputs": [
        *map(File, (0, 4, 6)), *map(Session, (1, 2, 3, 5)), Command(PYTEST, "…\n1 passed…"),
    ],
    "docs/jobs/running": [Session(0), Session(4), Script(2, "…")],
    "docs/jobs/spark": [File(0), Session(1, edit=NO_SPARK), File(6, edit=NO_SPARK), Session(7)],
    "docs/store/deploying": [Script(0, f"{UP}replica 1 …\nreplica 2 …\nreplica 3 …")],
    "docs/store/library": [
        File(0, "app.py"), Session(1),
        Command("engine raft up app.py:Counter --dir data --detach"), Script(3, "…", edit=DETACHED),
        Command("engine raft call app.py:Counter get --cluster data2", "7"),
    ],
    "docs/store/maintenance": [
        STORE, Command("engine kv put a b"), Script(0, "revision 1, …\n…", edit=DETACHED),
        Command("engine kv get a --cluster restored", "b"), Script(1, "…\n4"),
    ],
    "docs/store/redis": [Script(0, "…\nOK\nhello", edit=FREE_PORT), Session(2, edit=FREE_PORT)],
    "docs/store/sharding": [Script(0, SHARDS)],
    "docs/store/upgrading": [STORE, Script(0, "replica … restarted in …\n" * 3)],
    "docs/store/using": [
        Script(0, UP), *map(Session, (1, 6, 8, 9, 10, 12)),
        Program(2, USERS), Program(3, "1000 keys"), Program(4, "10000 written\nb'1!' True"),
        Program(5, "[(…)]\nb'done' None b'report/03' [b'report/02', b'report/03']\nb'done'"),
        Program(7, "b'30'"), Program(11, "b'host-a'"),
    ],
    "docs/tutorial": [Session(n, edit=ANSWER_FIRST if n == 2 else None) for n in range(9)],
}  # fmt: skip
"""The steps for the other pages."""

LEFT_OUT: dict[str, dict[str, list[int]]] = {
    "It is no program: a diagram, an output, a fragment or a configuration.": {
        "docs/instruments/job-tests": [1], "docs/internals/architecture": [0],
        "docs/jobs/programs": [2], "docs/jobs/running": [1], "docs/reference": [0],
        "docs/store/deploying": [2], "docs/store/monitoring": [1, 2, 3, 4, 5, 6],
        "docs/store/queues": [0],
    },
    "It outlines a procedure, with prose or made-up ids in its lines.": {
        "SECURITY": [0], "docs/internals/raft": [0],
    },
    "It installs software, or builds and tests a clone.": {
        "README": [0], "docs/benchmarks": [0], "docs/internals/labs": [6], "docs/platforms": [0],
        "docs/store/deploying": [4, 5, 6],
    },
    "It needs other hosts, or a Spark cluster.": {
        "docs/jobs/running": [3], "docs/jobs/spark": [2, 3, 4, 5], "docs/jobs/urls": [0],
        "docs/store/deploying": [1, 3], "docs/store/queues": [1, 2, 3, 4],
        "docs/store/redis": [1, 3], "docs/store/upgrading": [1],
    },
    "It needs files, or a damaged store, that the page does not create.": {
        "README": [1], "docs/instruments/clusters": [2], "docs/instruments/job-tests": [0],
        "docs/instruments/kill-tests": [4], "docs/instruments/verify": [2],
        "docs/jobs/counting": [9], "docs/jobs/documents": [0], "docs/store/recovery": [0, 1, 2],
    },
    "It serves until Ctrl-C, or needs such a server.": {
        "docs/instruments/playground": [0, 1], "docs/internals/labs": [4],
        "docs/store/monitoring": [0],
    },
    "It measures, or injects faults, for minutes or with a result that depends on timing.": {
        "README": [2], "docs/guarantees": [0], "docs/instruments/chaos": [0],
        "docs/instruments/clusters": [0, 1], "docs/instruments/comparing": [0, 1],
        "docs/instruments/kill-tests": [2, 3], "docs/instruments/measuring": [0, 1, 2, 3],
        "docs/instruments/measuring-stores": [0], "docs/instruments/servers": [0],
        "docs/internals/raft": [1], "docs/store/library": [2],
    },
}  # fmt: skip
"""The numbers of the blocks that do not run, by reason and page. `project/test_public_api.py`
checks that their commands, flags and names still exist."""
