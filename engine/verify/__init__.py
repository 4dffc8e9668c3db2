"""Checks of what clients and replicas have recorded: histories and event traces.

The linearizability checker is the counterpart of Porcupine, which the labs of MIT's 6.824 use
(their package `porcupine`). It is independent of the service: a model defines what a single copy,
used by one client at a time, would have answered. The modules:

* `history`: `Operation`, the `History` in which clients record their operations, and history files.
* `models`: the models `Register`, `Append`, `Versioned` and `Lock`, listed by name in `MODELS`.
* `store_model`: `StoreModel`, for keys that are changed together.
* `append_only`: checks keys that are only appended to, without a search.
* `linearizable`: `check` returns a `KeyResult` for each key, within `Limits`. `overall_verdict` and
  `find_nonlinearizable_key` give a single answer. `Model` is the interface of your own models.
* `line_index`: the line numbers and the failed operations of a history file, for the page.
* `visualization`: `render_page` makes an HTML page that shows a violation.
* `trace_checker`: `check_traces` checks Raft event traces against the safety rules.
"""
