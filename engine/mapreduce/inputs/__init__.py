"""Inputs of a job: finding the files, cutting them into tasks, and reading their records.

The planner lists the files (`listing`) and cuts them (`splits`). A worker reads a task
(`task_input`) through these stages, none of which writes a copy:

    file or URL -> `decoding` -> `blocks` -> `records`

`documents` connects the stages, and `remote` has what is particular to URLs.
"""
