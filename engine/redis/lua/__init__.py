"""Execution of Lua scripts in a child process.

`process` is the replica's side, and exchanges the messages of `protocol` with the child, `worker`.
In the child, `sandbox` runs the scripts with the globals that `sandbox.lua` defines.
"""
