"""Seeds that are known to find a mutant; CI tries them first.

A change of the core or of the simulation may make a seed useless. The test then searches, which
only takes longer; `engine sim NAME --with-bug BUG --seeds N` finds a new one.
"""

from __future__ import annotations

from support import ci_or_full

from engine.testing.simulator.runner import SimulationRunner

RAFT = {
    "acknowledged_before_fsync": 0,
    "applied_before_commit": 0,
    "change_before_own_term": 114,
    "commit_old_term_by_counting": 13,
    "commit_past_matched": 6,
    "damage_treated_as_torn_write": 1,
    "half_counts_as_quorum": 1,
    "later_term_in_reply_ignored": 74,
    "leader_counts_itself_unsynced": 0,
    "learner_counted": 26,
    "length_before_term": 13,
    "log_kept_after_install": 7,
    "lost_chunk_resent_late": 9,
    "matching_tail_truncated": 0,
    "next_index_underflows": 10,
    "no_previous_term_check": 5,
    "no_up_to_date_check": 5,
    "old_configuration_counted": 7,
    "read_confirmed_by_old_round": 75,
    "read_without_quorum": 0,
    "removed_leader_counts_itself": 202,
    "snapshot_off_by_one": 2,
    "snapshot_without_members": 19,
    "stale_leader_accepted": 0,
    "stale_reply_moves_match": 0,
    "stale_snapshot_accepted": 25,
    "suffix_discarded_at_install": 0,
    "term_not_persisted": 0,
    "term_persisted_after_reply": 0,
    "vote_forgotten": 0,
    "vote_not_persisted": 0,
    "wiped_node_keeps_id": 84,
}
SERVICES = {
    "forward_of_any_view_accepted": 85,
    "incomplete_backup_promoted": 149,
    "paused_primary_serves_alone": 124,
    "served_before_acknowledgement": 68,
    "sessions_not_transferred": 46,
    "transfer_races_with_forward": 45,
}
"""Seeds that find mutants of locks, views and the backup store. A seed from 0 to 49 finds each
mutant that is not listed."""
KV = {
    "delayed_request_executed": 20,
    "deposed_leader_reports_failure": 8,
    "duplicate_request_executed": 1,
    "failed_compare_not_recorded": 1,
    "keep_alive_ignored": 0,
    "leader_reads_without_read_index": 1,
    "lease_expires_by_local_clock": 0,
    "lease_expires_early": 0,
    "lease_expires_only_with_next_entry": 0,
    "new_leader_advances_time": 5,
    "old_sessions_kept_after_snapshot": 3,
    "overtaken_snapshot_continued": 260,
    "probe_without_quorum": 0,
    "read_confirmed_by_old_round": 16,
    "read_on_any_replica": 1,
    "read_without_quorum": 3,
    "replica_with_different_limit": 0,
    "response_before_commit": 0,
    "retry_with_new_sequence_number": 5,
    "session_ends_with_connection": 7,
    "snapshot_with_later_keys": 21,
    "snapshot_without_deleted_keys": 21,
    "snapshot_without_event_history": 6,
    "snapshot_without_lease_deadlines": 1,
    "snapshot_without_sessions": 1,
    "snapshot_without_time": 1,
    "timeout_reported_as_failure": 6,
    "watch_hides_compaction": 3,
    "watch_repeats_events": 1,
    "watch_skips_events": 4,
    "watch_starts_at_current_revision": 4,
}
MAPREDUCE = {
    "attempts_reused": 0,
    "bad_keys_retried": 5,
    "both_copies_accepted": 72,
    "buffer_not_read": 1,
    "buffer_unbounded": 11,
    "chunks_not_shared": 1,
    "copied_chunk_buffered": 5,
    "copied_task_freed": 3,
    "counters_not_journaled": 0,
    "dead_reader_awaited": 31,
    "double_commit": 15,
    "dropped_files_counted": 0,
    "dropped_notes_reported": 3,
    "dropped_run_forgotten": 2,
    "early_exit": 0,
    "empty_chunks_left_on_disk": 1,
    "empty_splits_forgotten": 24,
    "every_worker_decodes": 1,
    "good_record_skipped": 37,
    "healthy_worker_copied": 1,
    "journal_after_acting": 0,
    "lost_chunks_taken_as_empty": 1,
    "lost_partition": 2,
    "lost_task": 8,
    "next_input_taken_as_empty": 71,
    "no_copies": 6,
    "no_reissue": 4,
    "notes_not_journaled": 0,
    "reduce_before_maps_end": 0,
    "refused_report_deletes_file": 15,
    "rest_of_lost_run_forgotten": 19,
    "skipped_keys_forgotten": 5,
    "stale_attempt_accepted": 44,
    "taken_core_ignored": 49,
    "waiting_worker_never_commits": 3,
    "waits_for_loser": 6,
}
SHARDS = {
    "called_off_after_handover": 5003,
    "client_asks_only_the_owner": 5005,
    "configuration_skipped": 5014,
    "deleted_before_stored": 5008,
    "duplicate_requests_lost_in_move": 5003,
    "fetch_waits_for_stopped_group": 5019,
    "first_group_without_consent": 5028,
    "foreign_controller_followed": 5013,
    "foreign_group_answers": 5029,
    "frozen_shard_answers_reads": 5007,
    "groups_wait_for_each_other": 5006,
    "keys_of_other_groups_missing": 5003,
    "last_entries_not_copied": 5004,
    "late_install": 5003,
    "lease_ids_repeated": 5003,
    "lease_time_of_other_group": 5006,
    "leases_of_idle_shards_stay": 5003,
    "lock_with_two_holders": 5003,
    "lost_shard_dropped": 5000,
    "number_used_twice": 5003,
    "old_controller_followed": 5005,
    "ownership_checked_on_arrival": 5003,
    "refused_request_gets_new_session": 5028,
    "resumed_while_copied": 5007,
    "revision_starts_again": 5003,
    "shard_served_before_it_arrives": 5000,
    "snapshot_without_frozen_shards": 5003,
    "snapshot_without_identities": 5003,
    "snapshot_without_shard_time": 5003,
    "watch_misses_changes": 5003,
    "watch_restarts_when_store_is_sharded": 5004,
}


def known_seed_finds(simulation: SimulationRunner, mutant: str, seeds: dict[str, int]) -> bool:
    """Return whether the known seed of a mutant finds it. A soak test uses no known seeds, so that
    it searches fresh ones."""
    seed = ci_or_full(ci=seeds, full={}).get(mutant)
    problem = "" if seed is None else simulation.run_seed(seed, mutant).problem
    is_broken = problem.startswith(("TypeError", "AttributeError", "NameError"))
    assert not is_broken, f"the mutant no longer fits the code that it patches: {problem}"
    return bool(problem)
