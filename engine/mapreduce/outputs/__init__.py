"""Output files: their formats, their atomic publication, and reading them back.

`output_formats` chooses the writer of a format, and `output_committer` owns the output directory.
"""
