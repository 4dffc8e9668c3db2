"""Raft as a library: a plain Python class as a replicated service."""
