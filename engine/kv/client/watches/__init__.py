"""Watches of a client. `watch` and `store_watch` are their state, which `watch_registry` keeps on a
server; `watch_stream` and `watch_aio` are what programs read."""
