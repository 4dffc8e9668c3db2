"""Damaged bytes from the store reach the checks of a chaos run as text."""

from engine.testing.chaos.generator import stored_text


def test_damaged_bytes_are_escaped() -> None:
    assert stored_text(b"<0.1>") == "<0.1>"
    assert stored_text(b"<\xb0.1>") == "<\\xb0.1>"
