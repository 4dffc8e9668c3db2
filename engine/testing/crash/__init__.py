"""Crash tests of any program's files. docs/instruments/crash.md is their manual.

First, one run of the program is recorded:

* `system_calls`: the calls that change files, and the seccomp filter that stops at them.
* `tracer`: runs a program under ptrace, and lets an observer see one call at a time.
* `recorder`: the observer that turns calls into operations on a `tree`, a folder in memory.
* `contents`: a file in memory, without its holes; `mappings`: the files that a process has mapped.
* `sources`, `python_site`: find the Python line that made an operation, and capture the output.

Then the states that a crash could leave the folder in are built from the recording, without I/O:

* `replay`: rebuilds the folder after any operation and power loss (see `chaos.power_loss`).
* `crash_states`: chooses the crashes to try, leaves out equal states, and takes a sample.
* `findings`: groups the failed states by their cause.

Then the user's check runs in each state:

* `folders`: reads a tree from a folder, and writes a state to one.
* `isolation`: mounts a copy over the user's folder, so that the original stays untouched.
* `outside_observer`, `outside_changes`: log how to undo each change outside the folder.
* `undo_log`, `backups`: undo these changes after each run, unless another process is in the way.
* `sandbox`: runs programs on the folder's copy; `sandbox_pool` has one for each core.
* `checker`: sends each `check_input` to a sandbox; `check_output` finds the reason of a failure.
* `existing_files`: without a check, finds the files that a crash has emptied or cut short.
* `state_checks`: has the states checked in a fair order, and repeats those that fail.

With `--failures`, the program runs again:

* `failures`: the errors and signals to inject, their order, and what a failed sync loses.
* `prepared_files`: the calls on files that are filled outside the folder and then moved in.
* `injector`: the recorder that makes one call fail, or sends a signal after it.
* `failure_runs`: makes these runs, has their states checked, and groups those that fail.

The whole test:

* `runner`: runs these steps with the given `settings`; `report` and `page` show the result.
* `coverage`: decides whether enough was tried for the verdict `ok`.
* `progress` shows the current step, and `stopping` ends the test at a signal.
* `fixture_aio`: the arguments of the pytest fixture, which may be coroutine functions.
"""
