"""`PlainParser` gives the result of `argparse`, or none."""

import random

import pytest
from support import ci_or_full

from engine_cmd.flags import Parser
from engine_cmd.mr.flags import run_arguments
from engine_cmd.plain_flags import PlainParser

PHRASES = [
    *("a", "b", "-", "--", "-h", "-1", "--nothing", "--work 2", "--out", "--out ", "--out="),
    *("--out x", "--out=y=z", "--out -x", "--out=--", "--workers 2", "--workers 0", "--top=3"),
    *("--force", "--resume", "--force=yes", "--json", "--fold-case", "--progress", "--no-progress"),
    *("--set a=1", "--set=b=2", "--set c", "--conf a=b", "--on local", "--on spark://a:1"),
    *("--on mars", "--memory 1G", "--memory x", "--format csv", "--compress xz", "--isa avx2"),
    *("--status", "--status-port 80", "--status-port 99999", "--record-timeout 0.5", "--report r"),
    *("--skip-bad 0", "--reducers 3", "--scratch s", "--encoding latin-1"),
]


@pytest.fixture(scope="module")
def parsers():
    plain, full = PlainParser(), Parser()
    run_arguments(plain)
    run_arguments(full)
    return plain, full


def test_random_command_lines_agree_with_argparse(parsers):
    plain, full = parsers
    rng, parsed = random.Random(1), 0
    for _ in range(ci_or_full(3000, 100_000)):
        phrases = ["app input", "--out o", *rng.choices(PHRASES, k=rng.randrange(5))]
        rng.shuffle(phrases)
        argv = " ".join(phrases[rng.random() < 0.1 :]).split(" ")
        if (flags := plain.parse(argv)) is not None:
            parsed += 1
            assert vars(flags) == vars(full.parse_args(argv)), argv
    assert parsed > 1000
