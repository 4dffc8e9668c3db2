"""The gateway's access to the store, sharded or not. `store_access` is the entry point. From the
bottom up:

* `forwarder` sends each request frame (`in_flight_frame`) to the leader of its shard, and resends
  it if a `loss_probe` shows that it is lost. It uses the connections of `group_connections`.
* `store_part` sends native requests to one shard: those of fast-path commands such as GET and SET
  (`request_buffers`, `divided_batch`), and those that list keys.
* `task_sender` sends all other commands, as `jobs`, to the executor at a shard's leader. It uses
  `task_frames` and `task_sessions`. `divided_command` splits a command into several jobs.
* `message_feeds` fetches published messages from all groups, and `subscriber_reports` sends them
  this gateway's subscriber counts.
"""
