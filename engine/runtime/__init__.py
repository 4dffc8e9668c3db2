"""Real environment of services: event loop, processes, threads. It imports no service.

* `environment`: `SocketEnvironment`, the clock and the sockets of a server loop;
  `durable_environment` adds a write-ahead log, an fsync thread and a `background_thread`
* `server_loop`: runs a server until SIGTERM, and schedules its garbage collection;
  `blocking_client`: runs one client call at a time
* `workers`: starts and supervises worker processes; `interpreter` starts fresh interpreters and
  sets hash seeds, `child_setup` runs first in each process; `supervised_fork` runs one function
  in a child
* `system`: cores, memory, descriptors, and all else that differs between Linux and macOS;
  `poll_set` replaces epoll there
* `stderr_log`, `termination`: log lines, SIGTERM; `forks`: detects a fork
* `health`: whether a process works and can serve; `probe_server` reports it over HTTP, at one of
  the `tcp_ports`, and `systemd` to the service manager

Start with `environment` and `server_loop`.
"""
