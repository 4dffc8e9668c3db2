"""The view service: it appoints a primary and a backup, in a sequence of numbered views.

This is the `viewservice` lab of MIT's 6.824.

Two servers cannot distinguish a dead peer from an unreachable one, so a third party decides. Every
server *pings* the view service with the number of the view that it acts on, 0 after a start; the
response is the current view. The service counts a server as dead if it sends no ping for
`DEAD_AFTER_PINGS` intervals, or if its ping shows that it has restarted. Then, or when there is no
backup and an idle server could be one, the service advances to the next view, under two rules:

* *Acknowledgement.* The service advances from view X only when the primary of X has sent a ping
  with the number X. Until then it waits, forever if necessary. So the service is never more than
  one view ahead of a primary, which is what keeps two servers from serving as primary at the same
  time.
* *Readiness.* The primary of X + 1 is the primary of X, or the backup of X if that has pinged X
  too, which a backup does when it has all the data. A server without the data is never promoted.
  (In view 1 no server has data, and the first one that pings is the primary.)

The second rule is stricter than in MIT's lab: there the primary delays its acknowledgement for its
backup, and if the backup dies during the copy, the service is stuck forever. A backup that has
stopped pinging is replaced only when the primary pings again. The primary may have died too, and
would then never acknowledge the new view.

The parts: `messages`; `view_service`, the logic without I/O; `process`, the server process;
`client`. `engine.testing.simulations.views` tests them in the simulator.

What it does not survive

* Its own death: it is one process and keeps its views in memory. While it is down the last view
  continues, but no server is replaced. After a restart it begins again at view 1, and appoints as
  primary the first server that pings, even one without data. The old primary may still be serving,
  so there can be two: `engine sim views --beyond amnesia` shows that. So the service must not be
  restarted while servers from before the restart are alive.
* A partition between it and all members of a view: no reachable server is promoted, and clients
  that cannot reach the view are not served.

Surviving either needs what this service lacks: replicated state, and a majority that decides.
"""
