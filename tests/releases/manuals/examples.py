"""How each code block of the released manuals is run, or why it is left out.

Only listed blocks run, since others reach for hosts, install services or kill processes by name.
A block that several releases have is listed once, for the latest.
"""

from __future__ import annotations

from releases.manuals.steps import Command, Edit, File, Program, Script, Session, Step, jobs

STORE = Command("engine kv up --dir store --replicas 1 --detach")
REPLICATED_STORE = Command("engine kv up --dir store --detach")
TEXTS = Command(
    "mkdir texts; printf 'A whale\\nA white whale\\nBoats\\n' > texts/a; cp -r texts books"
)
PYTEST = "python -m pytest -q examples.py"
UP = "replica 1 …\nreplica 2 …\nreplica 3 …\nengine kv status --cluster store\n"
SHARDS = "…\n1\nconfiguration 1, 16 shards\ngroup 1: owns 8 shards…\ngroup 2: owns 8 shards…\n…"
EVENTS = "token …\n… b'users/2' b'Grace'\n… b'users/2' b'Grace Hopper'"
USERS = f"[b'Ada', b'Grace']\ncompare-and-set succeeded\n{EVENTS}"
DEPLOY = """python -c '
import asyncio, engine.kv.aio, examples
async def main():
    async with engine.kv.aio.AsyncStore("store") as store:
        await examples.deploy(store)
asyncio.run(main())'
engine kv get config"""

OWN_TEXTS = Edit(
    "the books would be downloaded, so the figures are those of TEXTS",
    {
        "3.3 MB, 66,602 records, 26 distinct": "28 B, 3 records, 2 distinct",
        "11.8 MB, 2,136,074 words, 50,319 distinct": "28 B, 6 words, 4 distinct",
        "0.27 s (12.0 MB/s, 2 workers)": "…",
        "0.19 s (62.5 MB/s, 2 workers)": "…",
        "125,750  the\n 78,848  and": "2  A\n2  whale",
        "Algernon.  [Inspects them, takes two,": "A white",
        "and sits down on the sofa.]  Oh! . . .": "whale",
        "brother of the name of Ernest, who lives in the Albany, and gets into the": "Boats",
    },
)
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
MORE_COUNTERS = Edit(
    "joins have further counters since 0.3",
    {"left records: 2\n": "left records: 2\n…\n", "right records: 3\n": "right records: 3\n…\n"},
)
VERDICT_FIRST = Edit(
    "the last line of every fault test begins with its verdict", {"all runs": "ok: all runs"}
)
EVIDENCE = Edit(
    "a failure leaves its state in a folder of evidence",
    {"add --replay 6 to get it in a folder": "…/crash-6", "of 3 operations": "of 3 operations\n…"},
)
OWN_SOCKETS = Edit("the folder does not exist", {"/run/me": "$PWD"})
DETACHED = Edit("it would run until Ctrl-C", {" up ": " up --detach "})
FEW_SEEDS = Edit(
    "all seeds take minutes, and a bug that is found must not end the script",
    {"--seeds 1000": "--seeds 2", " --hunt": "", "anybody_reads": "anybody_reads || test $? = 1"},
)


def simulation(block: int) -> Session:
    return Session(block, code=1, is_excerpt=True)


def recipe(block: int, text: str, shown: str, flags: str = "") -> list[Step | Command]:
    """Return the steps for a job with `main`, which turns a text into the `shown` output."""
    job = f"python job{block}.py a.txt {flags} --out out --force --reducers 1 >&2"
    command = Command(f"printf '{text}' > a.txt; {job}; cat out/mr-out-0", shown)
    return [File(block, f"job{block}.py"), command]


EXAMPLES: dict[str, tuple[int, list[Step | Command]]] = {
    "0.1 README": (5, [
        TEXTS, File(3, "longest.py"), Session(4, edit=OWN_TEXTS),
        Script(12, f"{UP}1\n2\nhello world"),
        Program(14, f"[b'Ada', b'Grace']\nnobody was faster\n{EVENTS}"),
        File(9, edit=Edit("the folder does not exist", {'"ipc:///run/me/views"': "input()"})),
        Command(
            "export ENGINE_CLUSTER=ipc://$PWD/views\n"
            "engine view serve --listen $ENGINE_CLUSTER & engine pb serve &\n"
            "echo $ENGINE_CLUSTER | python examples.py; engine pb get log | grep .",
            "one line",
        ),
    ]),
    "0.1 docs/store": (1, [Script(0, "…", edit=FEW_SEEDS)]),
    "0.2 README": (1, [TEXTS, File(2, "longest.py"), Session(3, edit=OWN_TEXTS)]),
    "0.2 docs/commands": (23, [STORE, *map(Session, range(8))]),
    "0.2 docs/from-locks-to-consensus": (2, [simulation(5), simulation(6)]),
    "0.2 docs/inputs": (23, [
        *jobs("0 3 5 7 12 14", "1 2 4 6 8 9 10 15"),
        STORE, Script(13, "1\n…"), Command("cat residents/mr-out-*", "London ada"),
    ]),
    "0.2 docs/outputs": (15, jobs("2", "0 1 3 4 5 6")),
    "0.2 docs/recovery": (1, [Script(0, f"{UP}1\n…\n4\n5")]),
    "0.2 docs/sharding": (1, [Script(0, SHARDS)]),
    "0.2 docs/spark": (7, [File(0), Session(1, edit=NO_SPARK), File(3, edit=NO_SPARK), Session(4)]),
    "0.2 docs/store": (1, [STORE, Program(0, USERS)]),
    "0.2 docs/verify": (1, [
        File(1, "history.jsonl"),
        Command("engine verify history.jsonl --model register", "linearizable: 3 operations…"),
    ]),
    "0.2 docs/watching": (5, jobs("2", "3")),
    "0.2 docs/writing-jobs": (50, [
        *jobs(
            "0 2 4 6 8 10 12 14 16 19 21 23 25 27 30 32 35 37",
            "1 3 5 7 9 11 13 15 17 18 20 22 24 28 31 33 34",
        ),
        Session(26, edit=MORE_COUNTERS),
        Command(PYTEST, "…\n… passed…"),
        *recipe(38, r"food,tea,2\nfood,jam,3\n", "food jam 3\nfood tea 2"),
        Command(r"printf 'user,name\n1,Ada\n' > users.csv"),
        *recipe(39, r"user,product\n1,tea\n", "Ada tea", "users.csv"),
        *recipe(40, r"2026-03-01T12:00 ada b\n2026-03-01T10:00 ada a\n", "ada a\nada b"),
        *recipe(41, r"to be\nor not\n", "be or not 1\nto be or 1"),
        *recipe(42, r"10\n9\n", "9\n10"),
        *recipe(43, r"2026-03-01T12:00 ada b\n2026-03-01T10:00 ada a\n", "2026-03-01 1"),
        *recipe(44, r"to be to\n", "a.txt to be", "--set texts=2"),
        *recipe(45, r"Oslo,1\nOslo,2\nOslo,6\n", "Oslo,3.00,2.00"),
    ]),
    "0.3 README": (4, [
        TEXTS, Session(3, edit=OWN_TEXTS), File(4, "longest.py"), Session(5, edit=OWN_TEXTS),
        Program(6, "A white whale"), Script(7, f"{UP}1\n2\nhello world"),
    ]),
    "0.3 docs/internals/labs": (2, [simulation(3), simulation(5)]),
    "0.3 docs/jobs/counting": (7, [
        *jobs("5", "0 1"),
        Command("""echo '{"title": "Emma", "text": "none"}' > a.jsonl"""),
        Command("engine mr run examples.py:Titles a.jsonl --out out >&2; cat out/mr-*", "Emma 1"),
    ]),
    "0.3 docs/jobs/csv": (3, jobs("0 2", "3")),
    "0.3 docs/jobs/writing": (10, [
        *jobs("0 2 4 6 8 9 11 13 15 18 20", "1 14"), Command(PYTEST, "…\n… passed…"),
        Command("echo 'from engine.mapreduce import main' >> examples.py"), File(19),
        Command("python examples.py texts --out own >&2; grep -h ^q own/mr-out-*", "q question"),
    ]),
    "0.3 docs/store/using": (1, [STORE, File(11), Command(DEPLOY, "written with token 1")]),
    "0.3 docs/tutorial": (4, [Session(0), Session(1)]),
    "0.4 docs/instruments/crash": (3, [
        File(0, "save.py"), Session(1, code=1, edit=EVIDENCE), File(2),
        Command(PYTEST, "…\n1 passed…"),
    ]),
    "0.4 docs/instruments/kill-tests": (2, [
        File(0), Command(PYTEST, "…\n2 passed…"), Program(1, ""),
    ]),
    "0.4 docs/instruments/verify": (1, [
        File(0, "history.jsonl"), Script(1, "linearizable: 2 operations…"),
    ]),
    "0.4 docs/internals/labs": (5, [
        Script(0, "printer: acquired", edit=OWN_SOCKETS), Script(2, "view 0…", edit=OWN_SOCKETS),
        *map(simulation, (1, 3, 5)),
    ]),
    "0.4 docs/jobs/batches": (7, jobs("0 2", "1 3")),
    "0.4 docs/jobs/counting": (18, jobs("4 9", "0 1 2 3 5 7 8 10")),
    "0.4 docs/jobs/csv": (7, jobs("0 2", "1 3")),
    "0.4 docs/jobs/fields": (4, jobs("", "0 1")),
    "0.4 docs/jobs/inputs": (11, [*jobs("0 4 6", "1 2 3 5"), Command(PYTEST, "…\n1 passed…")]),
    "0.4 docs/jobs/outputs": (11, jobs("1", "0 2 3 4")),
    "0.4 docs/jobs/parquet": (3, jobs("0", "1")),
    "0.4 docs/jobs/pipelines": (9, jobs("0 2 4 6", "1 3 5 7")),
    "0.4 docs/jobs/programs": (2, jobs("0", "1")),
    "0.4 docs/jobs/running": (4, [Session(0), Session(4), Script(2, "…")]),
    "0.4 docs/jobs/spark": (5, [
        File(0), Session(1, edit=NO_SPARK), File(5, edit=NO_SPARK), Session(6),
    ]),
    "0.4 docs/jobs/words": (6, jobs("", "0 1 2")),
    "0.4 docs/jobs/writing": (29, [
        *jobs("0 2 4 6 8 10 11 13 15 17 19 22", "1 3 5 7 9 12 14 16 18 20 21"),
        Command(PYTEST, "…\n… passed…"),
    ]),
    "0.4 docs/store/deploying": (1, [Script(0, f"{UP}replica 1 …\nreplica 2 …\nreplica 3 …")]),
    "0.4 docs/store/library": (6, [
        File(0, "app.py"), Session(1),
        Command("engine raft up app.py:Counter --dir data --detach"), Script(3, "…", edit=DETACHED),
        Command("engine raft call app.py:Counter get --cluster data2", "7"),
    ]),
    "0.4 docs/store/maintenance": (3, [
        REPLICATED_STORE, Command("engine kv put a b"),
        Script(0, "revision 1, …\n…", edit=DETACHED),
        Command("engine kv get a --cluster restored", "b"), Script(1, "…\n4"),
    ]),
    "0.4 docs/store/redis": (3, [
        Script(0, "…\nOK\nhello", edit=FREE_PORT), Session(2, edit=FREE_PORT),
    ]),
    "0.4 docs/store/sharding": (1, [Script(0, SHARDS)]),
    "0.4 docs/store/upgrading": (1, [
        REPLICATED_STORE, Script(0, "replica … restarted in …\n" * 3),
    ]),
    "0.4 docs/store/using": (24, [
        Script(0, UP), *map(Session, (1, 6, 8, 9, 10, 12)),
        Program(2, USERS), Program(3, "1000 keys"), Program(4, "10000 written\nb'1!' True"),
        Program(5, "[(…)]\nb'done' None b'report/03' [b'report/02', b'report/03']\nb'done'"),
        Program(7, "b'30'"), Program(11, "b'host-a'"),
    ]),
    "0.4 docs/tutorial": (22, [
        *map(Session, range(3)), Session(3, edit=VERDICT_FIRST), *map(Session, range(4, 9)),
    ]),
}  # fmt: skip
"""For each page, the number of outputs that are compared, and the steps."""

IN_SOAK = {
    "0.4 docs/instruments/kill-tests", "0.4 docs/jobs/batches", "0.4 docs/jobs/counting",
    "0.4 docs/jobs/csv", "0.4 docs/jobs/fields", "0.4 docs/jobs/outputs", "0.4 docs/jobs/parquet",
    "0.4 docs/jobs/pipelines", "0.4 docs/jobs/programs", "0.4 docs/jobs/words",
    "0.4 docs/jobs/writing", "0.4 docs/store/sharding", "0.4 docs/tutorial",
}  # fmt: skip
"""Pages that only the soak runs, because CI runs the same examples from today's manual or from an
earlier one. Remove a page from this set when today's manual changes one of its examples."""

LEFT_OUT: dict[str, dict[str, list[int]]] = {
    "It is no program: a diagram, an output, a synopsis, a fragment or a configuration.": {
        "0.1 README": [0, 2, 6, 8, 11], "0.1 docs/operations": [0], "0.1 docs/page": [3],
        "0.2 README": [1], "0.2 docs/architecture": [0], "0.2 docs/operations": [1, 4],
        "0.2 docs/page": [3], "0.2 docs/running": [0], "0.2 docs/store": [3],
        "0.2 docs/upgrading": [1], "0.2 docs/watching": [0], "0.3 README": [8],
        "0.3 docs/store/deploying": [6], "0.4 docs/instruments/job-tests": [1],
        "0.4 docs/internals/architecture": [0], "0.4 docs/jobs/programs": [2],
        "0.4 docs/jobs/running": [1], "0.4 docs/store/deploying": [2],
        "0.4 docs/store/monitoring": [1, 2, 3, 4], "0.4 docs/store/queues": [0],
    },
    "It outlines a procedure, with prose or made-up ids in its lines.": {
        "0.1 docs/operations": [1, 2], "0.2 docs/operations": [2, 3], "0.2 docs/sharding": [1],
        "0.4 docs/internals/raft": [0],
    },
    "It installs software, or builds and tests a clone.": {
        "0.1 README": [1], "0.1 docs/labs": [0], "0.2 README": [0], "0.2 docs/benchmarks": [0],
        "0.2 docs/labs": [0], "0.2 docs/platforms": [0], "0.2 docs/redis-scripts": [0],
        "0.2 docs/running": [2], "0.3 README": [0], "0.3 docs/benchmarks": [0], "0.4 README": [0],
        "0.4 docs/benchmarks": [0], "0.4 docs/internals/labs": [6], "0.4 docs/platforms": [0],
        "0.4 docs/store/deploying": [4, 5, 6],
    },
    "It needs other hosts, or a Spark cluster.": {
        "0.1 docs/redis": [1], "0.2 docs/inputs": [11], "0.2 docs/operations": [5],
        "0.2 docs/redis": [1, 2], "0.4 docs/jobs/running": [3], "0.4 docs/jobs/spark": [2, 3, 4],
        "0.4 docs/jobs/urls": [0], "0.4 docs/store/deploying": [1, 3],
        "0.4 docs/store/queues": [1, 2, 3, 4], "0.4 docs/store/redis": [1, 3],
        "0.4 docs/store/upgrading": [1],
    },
    "It needs files, or a damaged store, that the page does not create.": {
        "0.2 docs/verify": [0, 2], "0.2 docs/watching": [1], "0.3 docs/instruments/verify": [0],
        "0.3 docs/jobs/counting": [3], "0.4 docs/instruments/job-tests": [0],
        "0.4 docs/instruments/kill-tests": [4], "0.4 docs/instruments/verify": [2],
        "0.4 docs/jobs/counting": [6], "0.4 docs/jobs/documents": [0],
        "0.4 docs/store/recovery": [0, 1, 2],
    },
    "It needs the books; the tutorial has the same commands for generated texts.": {
        "0.3 README": [1], "0.4 README": [1, 2, 3],
    },
    "It serves until Ctrl-C, or needs such a server.": {
        "0.1 docs/page": [1], "0.1 docs/redis": [0], "0.2 docs/page": [0, 1],
        "0.2 docs/redis": [0, 3], "0.2 docs/running": [1], "0.3 README": [2],
        "0.3 docs/store/monitoring": [0], "0.4 docs/instruments/playground": [0, 1],
        "0.4 docs/internals/labs": [4], "0.4 docs/store/monitoring": [0],
    },
    "It kills processes by name, which may be those of other tests.": {
        "0.1 README": [5, 7], "0.2 docs/operations": [6],
    },
    "It measures, or injects faults, for minutes or with a result that depends on timing.": {
        "0.1 README": [10], "0.1 docs/chaos": [0], "0.1 docs/raft": [0], "0.2 docs/chaos": [0],
        "0.2 docs/raft": [0], "0.2 docs/store": [4],
        "0.3 docs/instruments/kill-tests": [2, 3], "0.4 docs/guarantees": [0],
        "0.4 docs/instruments/chaos": [0], "0.4 docs/instruments/kill-tests": [2, 3],
        "0.4 docs/instruments/measuring": [0, 1, 2, 3], "0.4 docs/instruments/servers": [0],
        "0.4 docs/internals/raft": [1], "0.4 docs/store/library": [2],
    },
    "Release 0.2 reworded the events. The same commands run with the output of later manuals.": {
        "0.1 docs/from-locks-to-consensus": [1, 3, 5, 6],
    },
}  # fmt: skip
"""The numbers of the blocks that do not run, by reason and page."""
