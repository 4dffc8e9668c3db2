"""Inputs of a job: finding the files, cutting them into tasks, and reading their records.

The planner lists the files (`listing`) and cuts them into one split for each map task (`splits`). A
worker reads a task (`task_input`) through these stages, none of which writes a copy to disk:

    file or URL -> `decoding` -> `blocks` -> `records`

`documents` connects the stages. `extraction` gets the text out of HTML, PDF and the like, and
`remote` lists and downloads URLs.

Terms:

* *INPUT*: an argument of the job, which is a file, a folder, a pattern, a URL or `-`.
* *document*: a file, a member of an archive, or a page of a dump (such as Wikipedia's).
* *block*: some whole records of one document, decoded but not yet parsed.
* *piece*: a `bytes` object of arbitrary length, as reading or decompressing yields it.
* *stream*: a large file that can only be read from its beginning, such as a gzip file. Its decoded
  data is cut into *chunks*, one for each map task.
* *note*: an `InputNote`, a worker's observation about an input. The notes of all tasks become the
  job's warnings and its counts of documents.
* *beat*: a callback that slow loops call regularly, so that the worker keeps its lease.
"""
