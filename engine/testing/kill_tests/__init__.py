"""Kill tests of a user's code. docs/instruments has their manual.

| under test | entry | modules |
|---|---|---|
| a client | `engine.testing.TemporaryStore` | `temporary_store`, `store_group`, `new_store` |
| any program | `engine chaos -- COMMAND` | `program_run` |
| a replicated class | `engine chaos CLASS` | `class_chaos`, `class_calls`, `class_replay` |
| a job | `engine mr chaos` | `job_chaos` |
| a server | `engine chaos --server` | `server_chaos` |
"""
