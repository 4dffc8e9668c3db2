"""Tests of the store's clients, for every combination of blocking and asyncio, plain and sharded,
local folder and cluster file.

A test is written once, in blocking style, with the fixtures of `conftest.py`. The stores are
shared: a test uses keys that begin with `prefix`, and leaves every replica running.
"""
