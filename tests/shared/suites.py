"""The suite of each test file: `make test` runs `quick`, and `make test-NAME` another one."""

from __future__ import annotations

from collections.abc import Mapping

QUICK = "quick"
SUITES = {
    # The suite that needs nothing but the extra `test`. It has every file that is not
    # named below, and these of other suites' folders, so that it covers every part.
    QUICK: """
        bench/test_compare cli/test_cli cli/test_keys_cli cli/test_old_spellings
        cli/test_plain_flags cli/test_suggestions kv/client_suite/test_coordination
        kv/processes/test_up.py labs/locks/test_lock_server labs/primary_backup/test_store_server
        labs/views/test_view_service mapreduce/processes/test_faults playground/
        shards/admin/test_shard_map shards/test_shards_command
        testing/chaos/test_fault_plan testing/chaos/test_invariants
        testing/simulations/test_mapreduce testing/simulations/test_raft
    """,
    "processes": """
        cli/ kv/client_suite/test_threads kv/locks/test_locked_command kv/processes/
        mapreduce/loading/test_programs mapreduce/monitoring/test_watching
        mapreduce/outputs/test_store_sink mapreduce/processes/ project/test_minimal_python
        replica/processes/ replicated/test_chaos replicated/test_service
        runtime/test_supervisor shards/admin/
        shards/deployments/ shards/group/test_copies shards/group/test_lease_time
        shards/group/test_old_locks shards/group/test_target_down shards/test_maintenance_of_clients
        shards/test_quota shards/test_store_in_use web/processes/
    """,
    "clients": "kv/client_suite/",
    "exhaustive": """
        fuzz/test_hostile kernels/shuffle/test_count_merge kernels/store/test_key_table
        kernels/words/test_words kv/server/test_quiet_watches mapreduce/apps/test_count_options
        mapreduce/apps/test_grep_filter mapreduce/inputs/test_archives mapreduce/test_job_model
        replica/test_deferrable_acks replica/test_event_trace storage/test_log_corruption
        wire/test_codec
    """,
    "labs": "labs/",
    "instruments": """
        bench/ benchmarks/ cli/test_chaos project/test_compiled_modules project/test_process_leaks
        testing/
    """,
    # These need the extra `test-extras`, a browser, web servers, LibreOffice or cross compilers.
    "extras": """
        fuzz/test_fields_sanitized kernels/words/test_instruction_sets
        mapreduce/apps/test_field_option mapreduce/inputs/test_codecs
        mapreduce/inputs/test_csv_settings mapreduce/inputs/test_http
        mapreduce/inputs/test_input_sources mapreduce/inputs/test_par mapreduce/inputs/test_random
        mapreduce/inputs/test_record_types mapreduce/inputs/test_remote mapreduce/inputs/test_s3
        mapreduce/outputs/test_manifest_places mapreduce/outputs/test_output_columns
        mapreduce/outputs/test_output_formats mapreduce/outputs/test_output_readers
        mapreduce/outputs/test_outputs_page mapreduce/outputs/test_parquet
        mapreduce/outputs/test_remote_sink mapreduce/outputs/test_spreadsheet mapreduce/test_join
        mapreduce/test_batches
        web/browser/
    """,
    "spark": "mapreduce/spark/",
    "redis": "redis/processes/",
    "packaging": """
        project/test_documentation project/test_manual project/test_optional_library
        project/test_packaging project/test_readme
    """,
    "releases": "releases/ test_public_api",
}
"""Beginnings of paths below tests/. The longest one that fits a file counts."""

PREFIXES: Mapping[str, str] = {
    prefix: suite for suite, prefixes in SUITES.items() for prefix in prefixes.split()
}


def suite_of(path: str) -> str:
    """Return the suite of a file, given by its path below tests/."""
    return PREFIXES.get(max(filter(path.startswith, PREFIXES), key=len, default=""), QUICK)
