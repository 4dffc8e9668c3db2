"""Names of earlier releases and what they are called today; `engine.deprecation` applies them."""

_CHAOS, _SIMULATOR = "engine.testing.chaos", "engine.testing.simulator"
_SUBSTITUTES = f"{_CHAOS}.old_interfaces"

_MOVES = {
    ("engine", "engine.labs"): "replication_queue sessions",
    ("engine.backup", "engine.labs.primary_backup"): "client key_table messages process "
    "store_server",
    ("engine.kv.client", "engine.kv.client.watches"): "store_watch watch watch_registry",
    ("engine.kv.server", "engine"): "main=store_replica",
    ("engine.locks", "engine.kv.locks"): "child_command event_command fenced lease_renewal "
    "locked_command signals terminal=child_command",
    ("engine.locks", "engine.labs.locks"): "client lock_server messages process",
    ("engine.locks", "engine.testing.simulations"): "trial=locks",
    ("engine.mapreduce", "engine.mapreduce"): "job_loop=environments.job_environment "
    "scheduling.output_comparison=scheduling.scheduler unicode_letters=apps.unicode_letters",
    ("engine.mapreduce.inputs", "engine.mapreduce.inputs.decoding"): "malformed_text "
    "text_encodings",
    ("engine.mapreduce.inputs", "engine.mapreduce.inputs.records"): "csv_records parquet_records",
    ("engine.mapreduce.inputs", "engine.mapreduce.inputs.remote"): "remote_files",
    ("engine.raft", "engine.testing"): "trial_explorer=model_checker",
    ("engine.redis", "engine.redis.commands"): "client_commands cluster_commands command_info "
    "command_table connection_commands info key_pages keyspace_commands multi pending_command "
    "scan script_commands scripts",
    ("engine.redis", "engine.redis.lua"): "lua_process=process lua_sandbox=sandbox "
    "lua_worker=worker",
    ("engine.redis", "engine.redis.net"): "inline_commands networking tls",
    ("engine.redis", "engine.redis.store"): "divided_batch divided_command "
    "group_connections in_flight_frame request_buffers store_access store_part",
    ("engine.replica", "engine.replica"): "readiness=reporting",
    ("engine.runtime", "engine.runtime"): "gc_control=server_loop",
    ("engine.runtime", "engine.runtime.workers"): "process_starters progress_pages supervisor "
    "zygote zygote_process",
    ("engine.shards", "engine.labs"): "disk_replica",
    ("engine.shards", "engine.shards.admin"): "backup restore shard_map",
    ("engine.shards", "engine.shards.deployments"): "local_store",
    ("engine.shards", "engine.shards.group"): "group_snapshot group_state log_commands mover "
    "request_handler shard_watchers",
    ("engine.testing", "engine.playground"): "playground=server playground_counts=rounds "
    "playground_job=job playground_replicas=replicas playground_rounds=rounds "
    "playground_writes=writes",
    ("engine.testing", "engine.testing"): "chaos.corruption=chaos.nemesis "
    "chaos.report=chaos.runner simulations.kv.network=simulations.kv.simulated_replica "
    "simulations.mapreduce.bad_records=simulations.mapreduce.job_inputs "
    "simulator.swarm_testing=simulator.cluster",
    ("engine.testing", _CHAOS): "old_interfaces process_group",
    ("engine.testing", "engine.testing.kill_tests"): "class_calls class_chaos class_replay "
    "new_store program_run store_group temporary_store",
    ("engine.testing.simulations.backup", "engine.testing.simulations.primary_backup"): "mutants "
    "simulation",
    ("engine.views", "engine.labs.views"): "client messages process view_service",
}


def _moved_modules() -> dict[str, str]:
    """Return a dict from the old import path of each moved module to its new one, built from the
    compact table `_MOVES`."""
    moved = {}
    for (old_package, new_package), words in _MOVES.items():
        for word in words.split():
            old_name, _, new_name = word.partition("=")  # without "=", the module keeps its name
            moved[f"{old_package}.{old_name}"] = f"{new_package}.{new_name or old_name}"
    return moved


MOVED = _moved_modules()
"""New import path of each module that has moved, by its old path. Importing or running the old path
gives the same module."""

MODULES = {
    "engine.backup": "engine.labs.primary_backup",
    "engine.contract": "engine.sansio",
    "engine.faults": _CHAOS,
    "engine.faults.accidents": f"{_CHAOS}.fault_plan",
    "engine.faults.chaos": f"{_CHAOS}.runner",
    "engine.faults.cluster": f"{_CHAOS}.process_cluster",
    "engine.faults.control": f"{_CHAOS}.proxy.client",
    "engine.faults.court": f"{_CHAOS}.checker",
    "engine.faults.links": f"{_CHAOS}.proxy.links",
    "engine.faults.nemesis": f"{_CHAOS}.nemesis",
    "engine.faults.operations": f"{_CHAOS}.generator",
    "engine.faults.power": f"{_CHAOS}.power_loss.controller",
    "engine.faults.replicas": f"{_CHAOS}.replica_group",
    "engine.faults.verdicts": f"{_CHAOS}.invariants",
    "engine.faults.witnesses": f"{_CHAOS}.workload",
    "engine.kv.calls": "engine.kv.client.operations",
    "engine.locks": "engine.labs.locks",
    "engine.raft.client": "engine.replica.client",
    "engine.raft.requests": "engine.replica.client_messages",
    "engine.sim": _SIMULATOR,
    "engine.sim.cluster": f"{_SIMULATOR}.cluster",
    "engine.sim.weather": f"{_SIMULATOR}.message_faults",
    "engine.testing.simulations.backup": "engine.testing.simulations.primary_backup",
    "engine.views": "engine.labs.views",
}
"""For each module of an earlier release that no longer exists, the module that now has most of its
names."""

_CALL = (
    "ask=send_request ask_at=retry_at handed_over=maybe_executed linked=on_link_change "
    "retry=retry_interval say=send silence=timeout_text spoken_to=contacted take=on_message "
    "up=connected"
)

RENAMED = {
    # the store
    "engine.kv.aio": "ConnectionFailed=engine.errors:ConnectionFailed Event=engine.kv.client:Event "
    "Found=KeyValue Plan=PreparedRequest calls=operations",
    "engine.kv.aio:AsyncLease.__init__": "number=lease_id",
    "engine.kv.calls": "Found=KeyValue Maybe=VersionUnknown Plan=PreparedRequest "
    "lease_alive=lease_keep_alive lease_left=lease_time_to_live "
    "EngineError=engine.errors:EngineError NotFoundError=engine.errors:NotFoundError",
    "engine.kv.client": "Found=KeyValue Maybe=VersionUnknown Watching=WatchStream",
    "engine.kv.client.operations:PreparedRequest": "how=mode meaning=decode once=deduplicate",
    "engine.kv.client.store:Lease": "until=expires_at",
    "engine.kv.commands": "FRAME_MOST=FRAME_REQUESTS_MAX LATE=STALE LEASE_ALIVE=LEASE_KEEP_ALIVE "
    "TXN_MOST=TXN_OPS_MAX UNEQUAL=NOT_EQUAL after=next_key lease_alive=lease_keep_alive "
    "slot_of=engine.kernels.request_frames:slot_of",
    "engine.kv.commands:new_session": "chance=random_bytes",
    "engine.kv.locks.fenced": "ALIVE_SHARE=RENEW_BELOW_SHARE Found=KeyValue "
    "ConnectionFailed=engine.errors:ConnectionFailed NotFoundError=engine.errors:NotFoundError "
    "OutcomeUnknown=engine.errors:OutcomeUnknown RefusedError=engine.errors:RefusedError "
    "Lease=engine.kv.client:Lease Page=engine.kv.client:Page Text=engine.kv.commands:Text "
    "commands=engine.kv:commands operations=engine.kv.client:operations",
    "engine.verify.linearizable": "Judged=KeyResult RIGHT=LINEARIZABLE by_key=group_by_key "
    "Undecided=SearchLimitReached WRONG=NOT_LINEARIZABLE overall=overall_verdict "
    "stuck=blocked_operations unlinearizable=find_nonlinearizable_key",
    # the small services
    "engine.labs.primary_backup.client": "Clerk=ClientState",
    "engine.labs.primary_backup.client:ClientState": "numbers=request_ids up=connected",
    "engine.labs.primary_backup.client:ClientState.call": "patience=timeout",
    "engine.labs.primary_backup.client:StoreCall": f"{_CALL} clerk=client_state",
    "engine.labs.primary_backup.client:StoreCall.__init__": "clerk=state patience=timeout",
    "engine.labs.primary_backup.client:StoreCall.send": "harmless=read_only",
    "engine.labs.locks.client": "ARRIVAL=CONNECT_TIMEOUT Clerk=ClientState GRACE=RECONNECT_TIMEOUT "
    "PATIENCE=RESPONSE_TIMEOUT",
    "engine.labs.locks.client:ClientState": "asking=current_server numbers=request_ids "
    "up=connected",
    "engine.labs.locks.client:ClientState.acquire": "patience=timeout",
    "engine.labs.locks.client:ClientState.release": "patience=timeout",
    "engine.labs.locks.client:OperationCall": f"{_CALL} clerk=client_state",
    "engine.labs.locks.client:OperationCall.__init__": "clerk=state patience=timeout",
    "engine.labs.locks.client:OperationCall.send": "harmless=read_only",
    "engine.labs.views.client:ViewCall": _CALL,
    "engine.labs.views.client:ViewCall.__init__": "patience=timeout question=request up=connected",
    "engine.labs.views.client:ViewCall.send": "harmless=read_only",
    "engine.labs.views.messages": "Get=GetView",
    "engine.labs.views.messages:GetView": "asked=request_id",
    "engine.labs.views.messages:Ping": "asked=request_id life=incarnation number=view_number",
    "engine.labs.views.messages:View": "asked=request_id backup_life=backup_incarnation "
    "primary_life=primary_incarnation",
    # classes that the fault tools return or take
    "engine.contract": "Durable=Synced Exited=ProcessExited Finished=JobFinished "
    "Linked=LinkChanged Machine=Core Moved=ProgressChanged Overslept=LoopStalled ReadAt=ReadState "
    "Requests=RequestBatch Span=ApplyRange World=Environment",
    "engine.sansio:ApplyRange": "load=from_snapshot",
    "engine.sansio:LoopStalled": "by=delay",
    "engine.sansio:Ready": "after=sends_after_sync answers=results now=sends",
    "engine.sansio:RequestBatch": "batch=requests",
    "engine.raft.client": "Operator=AdminClient",
    "engine.replica.client:AdminClient": "change=change_members follow=read_applied "
    "hand_over=transfer_leadership",
    "engine.replica.client:AdminClient.read_applied": "most=limit",
    "engine.raft.requests": "Applied=AppliedEntries Seat=MemberStatus Slow=SlowRequest",
    "engine.replica.client_messages:Started": "place=command_number",
    # the fault tools
    "engine.faults.accidents": "ANYBODY=ALL_TARGETS Accident=Fault FEW=MINORITY_TARGETS "
    "KINDS=FAULT_KINDS Kind=FaultKind Plan=FaultPlan QUIET=NO_FAULT kinds_of=fault_kinds_for "
    "written=plan_to_json "
    "QUIET_AFTER=NO_FAULT_PROBABILITY SHORTEST=SECONDS_MIN",
    f"{_CHAOS}.fault_plan:Fault": "aim=target",
    f"{_CHAOS}.fault_plan:FaultKind": "aims=targets cuts=partitions store=store_only "
    "what=description",
    f"{_CHAOS}.fault_plan:FaultPlan": "accidents=faults",
    f"{_CHAOS}.fault_plan:check_kind": "aimed=target_required",
    f"{_CHAOS}.fault_plan:plan_to_json": "accidents=faults",
    f"{_CHAOS}.fault_plan:schedule": "longest=max_seconds",
    "engine.faults.chaos": "BROKEN=FATAL_LOG_MESSAGES CUTS=PARTITION_FAULTS Chaos=ChaosRun "
    "Settings=RunConfig Tell=OnProgress "
    "AGREE_SECONDS=CONVERGENCE_SECONDS ALIVE_SECONDS=RECOVERY_SECONDS "
    "CUT_SECONDS=PARTITION_SECONDS_MIN FREE=UNPINNED_CLIENTS LOGS_KEPT=LOGS_MAX "
    "LOOK_SECONDS=POLL_SECONDS SPARE=SPARE_REPLICAS TIED_WATCHERS=PINNED_WATCHERS "
    "WARM=WARMUP_OPERATIONS",
    f"{_CHAOS}.runner:ChaosRun": "board=shared court=checker end=stop ended=stopped "
    "happened=injected_faults over=stop_event seconds=fault_seconds settings=config "
    "tell=on_progress",
    f"{_CHAOS}.runner:ChaosRun.__init__": "settings=config tell=on_progress",
    f"{_CHAOS}.runner:RunConfig": "accidents=faults kinds=fault_kind_count",
    f"{_CHAOS}.process_cluster:Cluster": "go_on=resume started=was_started stop=pause "
    "stopped=paused",
    f"{_CHAOS}.process_cluster:Cluster.__init__": "live=max_seconds",
    f"{_CHAOS}.process_cluster:Cluster.start": "reaches=reachable",
    f"{_CHAOS}.process_cluster:Node": "said=stderr_text told=exit_reported",
    "engine.faults.control": "Logged=LogEntry "
    "ANSWER_SECONDS=RESPONSE_SECONDS END_SECONDS=EXIT_SECONDS SLICE_SECONDS=POLL_SECONDS",
    f"{_CHAOS}.proxy.client:LogEntry": "what=kind",
    f"{_CHAOS}.proxy.client:Proxy": "hold=delay swallow=drop_reply swallowed=await_dropped_reply "
    "weather=set_message_faults",
    f"{_CHAOS}.proxy.client:Proxy.drop_reply": "hide=hide_exit_seconds",
    f"{_CHAOS}.proxy.client:Proxy.set_message_faults": "weather=faults",
    f"{_CHAOS}.proxy.links:Counts": "swallowed=replies_dropped",
    "engine.faults.court": f"Court=Checker judge_set={_SUBSTITUTES}:check_history "
    "KEPT=RECENT_SETS_MAX LOOK_SECONDS=POLL_SECONDS",
    f"{_CHAOS}.checker:Checker": "board=shared operations=checked_operations sets=checked_sets",
    f"{_CHAOS}.checker:Checker.__init__": "board=shared",
    f"{_CHAOS}.checker:Checker.finish": "alone=without_store",
    "engine.faults.nemesis": f"Again={_SUBSTITUTES}:Recovery STORM=MESSAGE_FAULTS "
    "END_SECONDS=EXIT_SECONDS FULL_SECONDS=DISK_FULL_SECONDS JOURNAL_BYTES=JOURNAL_BYTES_MAX "
    "RECOVERIES=RECOVERY_KILLS RESET_SECONDS=RESET_INTERVAL",
    f"{_CHAOS}.nemesis:Nemesis": "aimed=select_targets alive=check_available cuts=partitioned "
    "happen=inject happened=injected least=members_min now=current_fault over=stop_event "
    "part=partition recoveries=recovery_times storms=duplication_count stormy=duplicates_messages "
    f"one={_SUBSTITUTES}:random_member some={_SUBSTITUTES}:random_members",
    f"{_CHAOS}.nemesis:Nemesis.__init__": "alive=check_available least=members_min over=stop_event",
    f"{_CHAOS}.nemesis:Nemesis.inject": "accident=fault",
    **{
        f"{_CHAOS}.nemesis:Nemesis.{name}": "aim=target"
        for name in (
            *("delay", "failing_sync", "flip_log", "flip_snapshot", "full_disk", "isolate", "kill"),
            *("kill_recovering", "one_link", "one_way", "pause", "power_loss", "remove", "replace"),
            *("resets", "select_targets", "slow_sync", "snapshot"),
        )
    },
    "engine.faults.operations": "Asked=GeneratedOperation Set=KeySet",
    f"{_CHAOS}.generator:GeneratedOperation": "plan=request result=to_result",
    f"{_CHAOS}.generator:KeySet": "flavour=set_type left=remaining notes=history open=in_flight "
    "seen=last_seen",
    "engine.faults.power": "Injected=InjectedFaults Power=PowerLoss",
    f"{_CHAOS}.power_loss.controller:PowerLoss": "forget=mark_durable lose=apply "
    "noted=journal_bytes processes=process_count slow=delay_syncs",
    f"{_CHAOS}.power_loss.controller:PowerLoss.apply": "way=mode",
    f"{_CHAOS}.power_loss.rollback:Loss": "way=mode",
    "engine.faults.replicas": "Replicas=ReplicaGroup Seats=MemberMap "
    "ASK_SECONDS=ADMIN_SECONDS LOOK_SECONDS=POLL_SECONDS SETTLE_SECONDS=MEMBER_CHANGE_SECONDS",
    f"{_CHAOS}.replica_group:ReplicaGroup": "ask_seconds=admin_seconds before=program_arguments "
    "change=change_members clients=client_address forget=close_admin_connections home=data_dir "
    "leads=current_leader operator=admin_client wipe=reset",
    f"{_CHAOS}.replica_group:ReplicaGroup.__init__": "ask_seconds=admin_seconds "
    "before=program_arguments live=max_seconds more=spares",
    "engine.faults.verdicts": "Changes=WatchChecker Traffic=MinimumTraffic "
    "judge_text=check_append_only",
    f"{_CHAOS}.invariants:MinimumTraffic": "kinds=fault_kind_count missing=shortfall "
    "KIND_SECONDS=SECONDS_PER_FAULT_KIND PER_SECOND=OPERATIONS_PER_SECOND",
    f"{_CHAOS}.invariants:MinimumTraffic.__init__": "kinds=fault_kind_count",
    f"{_CHAOS}.invariants:MinimumTraffic.shortfall": "asked=operation_kinds "
    "cut_reads=partitioned_reads happened=injected",
    f"{_CHAOS}.invariants:WatchChecker": "acknowledged=on_acknowledged compacted=on_compacted "
    "forget=forget_tokens refused=on_refused told=on_event",
    "engine.faults.witnesses": f"Board=SharedState Client={_SUBSTITUTES}:TimedClient "
    "SETS=SETS_PER_GROUP changed=was_applied crews_of=client_group_count learn=update_last_seen "
    "CREW_MOST=CLIENTS_PER_GROUP_MAX FREE_SECONDS=UNPINNED_SECONDS LOOK_SECONDS=POLL_SECONDS "
    "TIED_READS=PINNED_READ_SHARE TIED_SECONDS=PINNED_SECONDS",
    f"{_CHAOS}.workload:SharedState": "cut_reads=partitioned_reads ended=end_operation "
    "failed=thread_errors over=stop_event retire=retire_all retired=retired_sets "
    "take=begin_operation wrong=violations "
    f"as_it_was={_SUBSTITUTES}:record_unchanged done={_SUBSTITUTES}:record_answer "
    f"never_known={_SUBSTITUTES}:record_unknown refuse={_SUBSTITUTES}:record_refused "
    f"revision={_SUBSTITUTES}:latest_revision watches={_SUBSTITUTES}:watch_checkers "
    f"written={_SUBSTITUTES}:acknowledged_revision",
    f"{_CHAOS}.workload:SharedState.__init__": "crews=client_groups over=stop_event",
    f"{_CHAOS}.workload:SharedState.begin_operation": "crew=client_group",
    f"{_CHAOS}.workload:SharedState.end_operation": "one=key_set",
    f"{_CHAOS}.workload:Watcher": "board=shared ended=stop_event tied=pinned_to "
    f"changes={_SUBSTITUTES}:watch_checker",
    f"{_CHAOS}.workload:Watcher.__init__": "board=shared tied=pinned_to",
    f"{_CHAOS}.workload:WorkloadClient": "board=shared crew=client_group",
    f"{_CHAOS}.workload:update_last_seen": "asked=operation note=entry one=key_set",
    f"{_CHAOS}.workload:was_applied": "note=entry",
    # the simulator
    "engine.sim.cluster": "RECONNECT=RECONNECT_DELAY TURN=WAKE_DELAY",
    "engine.sim.weather": "CALM=NO_FAULTS Fates=Delays Span=DelayRange Weather=MessageFaults",
    f"{_SIMULATOR}.message_faults:MessageFaults": "hold_chance=hold_probability "
    "reordering=with_reordering reply_fates=reply_delays request_fates=request_delays",
    f"{_SIMULATOR}.cluster:Cluster": "alive=live_process break_lines=break_connections "
    "crash_point=crash_probability cut=block_links cuts=blocked_links dies_at=crashes_at "
    "drift=set_clock_rate mortal=may_crash seen=counters timeline=queue",
    f"{_SIMULATOR}.cluster:Cluster.break_connections": "one=first other=second",
    f"{_SIMULATOR}.cluster:Cluster.crashes_at": "point=name",
    f"{_SIMULATOR}.cluster:Cluster.start": "machine=core",
    f"{_SIMULATOR}.cluster:PlannedCluster": "beyond=unsupported_fault present=fault_probability",
    f"{_SIMULATOR}.cluster:PlannedCluster.__init__": "beyond=unsupported_fault staged=fixed_shape",
    f"{_SIMULATOR}.cluster:Process": "after_turn=after_iteration as_peer=peer_link "
    "carry=apply_ready complete=attach_payloads drain=poll hear=deliver live_by=set_clock "
    "machine=core point=crash_point sift=filter_events turn=run_once world=environment",
    f"{_SIMULATOR}.cluster:Process.__init__": "machine=core",
    f"{_SIMULATOR}.cluster:Process.write": "group=writes",
}
"""Names that have changed since an earlier release. Each value lists pairs `old=new`, and the form
of its key says what kind of names they are:

* `module`: names in that module, which may be one of `MODULES`;
* `module:Class`: members of a class, and for a record also the keywords of its constructor;
* `module:function`, `module:Class.method`: keywords.

A new name that is elsewhere is written `module:name`.
"""
