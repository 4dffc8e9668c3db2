"""Kernels: compiled inner loops (Cython and C), many times faster than the same code in Python.

The source `ext/SUBJECT/x.pyx` becomes the module `engine.kernels.x`. Its types and documentation
are in `x.pyi` in this folder, and a slow reference implementation is in `tests/kernels/`. Cython
also generates `cython_support`, which all kernels import.

* Word count: `words` splits text into words and counts them, `ngrams` counts n-grams, `tokens`
  finds words by Unicode's rules, and `frequencies` sorts the result of `engine count`.
* Shuffle: `shuffle` groups, spills and merges the pairs of Python jobs, `count_merge` merges
  counted words, `record_sort` sorts lines or records, and `row_groups` aggregates Arrow columns.
* Inputs: `lines` counts and filters lines, `fields` extracts one field from JSON, CSV or Arrow,
  and `small_files` reads a whole file. `tar_headers`, `bzip2_bits`, `parquet_pages`, `html_tags`
  and `wikitext` parse the formats in their names. `text_generator` generates test input.
* Write-ahead log: `wal_records` encodes and verifies its records, `checksum` computes CRC32C and
  BLAKE2b, and `fsync_thread` syncs files without the GIL.
* Store: `key_table` holds the keys and values. `request_frames`, `kv_get` and `kv_put` execute
  batches of requests. `resp` and `flat_replies` implement the Redis protocol.
* Sockets and processes: `zmq_frames` receives and sends ZeroMQ frames, `plain_messages` encodes and
  decodes them, `accept` limits connections, `message_pipe` exchanges messages with a child, and
  `process` sets titles and the parent-death signal.
* Checking histories: `linearizability` searches for a legal order of operations, `history_parser`
  parses a history file, and `histories` prepares its operations for the search.
* Other: `records` creates the tuples of `engine.record`, and `load` runs the clients of the load
  generator.

Three of them have counterparts in the labs of MIT's 6.824: `words` (the word count `wc.go`),
`wal_records` (`labgob`, as Raft uses it to persist its state) and `linearizability` (Porcupine).

`setup.py` declares every kernel safe for free-threaded Python. So a kernel must keep its mutable
state in its objects or on the stack, and its globals must be constant after setup, or have a lock.
An object may be used by only one thread at a time, but may be passed to another thread.
"""

import _imp
import os

if not any(
    name.endswith(tuple(_imp.extension_suffixes()))
    for name in os.listdir(os.path.dirname(__file__))
):
    raise ImportError(
        "The compiled kernels are missing from "
        f"{os.path.dirname(__file__)}: this is the source tree, not an installation. "
        "Run `make kernels` here, or run from another directory to use the installed package.",
        name=__name__,
    )
