"""Watches of a client. `watch` and `store_watch` are their state, which `watch_registry` keeps on a
server with the help of `server_watches`; `watch_stream` and `watch_aio` are what programs read, and
`old_streams` has their constructors of 0.2."""
