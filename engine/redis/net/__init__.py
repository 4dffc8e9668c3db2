"""Connections of Redis clients: `networking` has the sockets and buffers with backpressure, `tls`
adds TLS, and `inline_commands` parses commands that are typed as a line."""
