"""The aim of client faults at the pipeline of a Redis client."""

from __future__ import annotations

from engine.testing.chaos.client_faults import aim
from engine.testing.chaos.client_faults.injector import Injector
from engine.testing.chaos.client_faults.program import Program
from engine.testing.chaos.proxy.links import REQUEST
from engine.testing.chaos.proxy.zmtp import Message


def test_long_pipeline_gets_through_in_a_few_attempts() -> None:
    injector = Injector(1, Program())
    injector.draw_faults([aim.LOST_REPLY, aim.LOST_REQUEST, aim.RESET], 0)
    passed = []
    for _ in range(6):
        client, before = injector.connect(1, is_redis=True), len(injector.events)
        for number in range(1000):
            command = b"*2\r\n$4\r\nINCR\r\n$3\r\n%03x\r\n" % number
            injector.on_message(client, REQUEST, Message(command, 0))
        passed.append(len(injector.events) == before)
    assert (passed[0], any(passed)) == (False, True)
