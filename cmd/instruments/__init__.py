"""Verbs that measure, inject faults and check histories."""
