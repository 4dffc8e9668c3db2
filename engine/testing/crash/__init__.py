"""Crash tests of any program's files. docs/instruments/crash.md is their manual.

One run is recorded:

* `system_calls`: the calls that change files, and the seccomp filter that stops at them.
* `tracer`: runs a program under ptrace, and lets an observer see one call at a time.
* `recorder`: the observer that turns calls into operations on a `tree`, a folder in memory.
* `contents`: a file in memory, without its holes; `mappings`: the files that a process has mapped.
* `sources`, `python_site`: the line of Python behind an operation, and the output before it.

States are built from the recording, without I/O:

* `replay`: the folder after any operation and any loss, by the model of `chaos.power_loss`.
* `crash_states`: chooses the losses, leaves out equal states, and takes a sample.
* `findings`: groups the failed states by their cause.

And they are checked:

* `folders`: reads a tree from a folder, and writes a state to one.
* `isolation`: shows a copy at the path of the user's folder.
* `consumed_files`, `saved_copies`: save the outside files that a run endangers, and put them back.
* `sandbox`: runs programs on the folder's copy; `sandbox_pool` has one for each core.
* `checker`: sends each `check_input` to a sandbox; `check_output` finds the reason of a failure.

With `--failures`, the program runs again:

* `failures`: the failed calls and signals, the order of their places, and what a failed sync loses.
* `injector`: the recorder that makes one call fail, or sends a signal after it.
* `failure_runs`: makes these runs, has their states checked, and groups those that fail.

The whole test:

* `runner`: the steps and the verdict, by its `settings`; `report` and `page` show it.
* `fixture_aio`: the arguments of the pytest fixture, which may be coroutine functions.
"""
