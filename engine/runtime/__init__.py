"""Connection of the services to the operating system: event loop, sockets, processes and threads.

The services themselves do no I/O (see `engine.sansio`). This package imports none of them.

* `environment`: `SocketEnvironment`, the clock and the sockets of a server loop
* `durable_environment`: adds a write-ahead log, an fsync thread and a `background_thread`
* `server_loop`: runs a server until SIGTERM, and schedules its garbage collection
* `blocking_client`: runs one client call at a time
* `workers`: starts and supervises worker processes
* `interpreter`: starts new Python interpreters and sets their hash seeds
* `child_setup`: the code that runs first in each child process
* `supervised_fork`: runs one function in a forked child; `forks` detects a fork
* `system`: cores, memory, descriptors, and everything else that differs between Linux and macOS;
  `poll_set` replaces epoll on macOS
* `stderr_log`: log lines; `termination`: SIGTERM and Ctrl-C
* `health`: whether a process is alive and ready; `probe_server` reports that over HTTP, on a port
  from `tcp_ports`, and `systemd` reports it to the service manager

Start with `environment` and `server_loop`.
"""
