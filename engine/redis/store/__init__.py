"""The gateway's access to the store, plain or sharded: `store_access`. From the bottom up:

* `forwarder` sends each `in_flight_frame` to the leader that serves its shard until it is answered,
  over `group_connections`;
* `store_part` sends native requests to one shard: those of plain commands (`request_buffers`,
  `divided_batch`), and those that list keys;
* `task_sender` sends the `jobs` of other commands to the executor of a shard, with the frames of
  `task_frames` and the `task_sessions`; `divided_command` makes several jobs of one command;
* `fallback` runs jobs here, while a group is below the format level of the executor;
* `message_feeds` follows the published messages of all groups, which get
  `subscriber_reports`.
"""
