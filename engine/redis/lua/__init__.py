"""Lua scripts: `process` sends `jobs` to the child process `worker`, where `sandbox` runs them with
the globals of `sandbox.lua`."""
