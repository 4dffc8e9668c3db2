"""Client side of watches.

* `watch_stream` and `watch_aio`: the iterators that programs read
* `watch`: the state of a watch in one group; `store_watch` combines those of all shards
* `watch_registry` keeps each watch running on a server, and `server_watches` records which watches
  each server should have
"""
