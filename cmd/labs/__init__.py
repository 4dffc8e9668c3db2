"""Verbs of the teaching services."""
