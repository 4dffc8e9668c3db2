"""The suites: their test files, the files that they can reach, and their slices of the soak.

`make test` runs `quick`, and `make test-NAME` another one. `.ci/suite_runs.py` skips a suite that
has passed with the same reachable files.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

SUBJECTS = {
    "jobs": """
        engine/mapreduce/ engine/corpora/ cmd/mr/ datasets/ tests/mapreduce/
        tests/corpora/ tests/mapreduce/spark/spark_cluster.py
    """,
    "spark": "engine/mapreduce/spark/ tests/mapreduce/spark/ docs/jobs/spark.md",
    "redis": "engine/redis/ tests/redis/ docs/store/redis.md docs/store/queues.md",
    "labs": "engine/labs/ cmd/labs/ tests/labs/",
    "simulations": """
        engine/testing/simulations/ engine/testing/model_checker/ tests/testing/simulations/
    """,
    "bench": "engine/bench/ cmd/instruments/bench benchmarks/ tests/bench/",
    "job-pages": "docs/jobs/",
    "store-pages": "docs/store/ docs/deploy/ docs/grafana.json",
    "tool-pages": "docs/instruments/",
    "other-pages": """
        docs/ README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md mkdocs.yml benchmarks/README.md
    """,
}
"""Beginnings of paths; the longest one that fits a file counts. Every suite reaches the files that
no subject has: the store, the lower layers, the kernels, the build and the pinned versions."""
ALL = " ".join(SUBJECTS)
SHARED = (
    *(f"engine/mapreduce/{name}.py" for name in ("__init__", "job", "messages")),
    *(f"engine/redis/{name}.py" for name in ("__init__", "net/__init__", "net/accounts")),
    *(f"benchmarks/store/{name}.py" for name in ("__init__", "replicated_counter")),
    "tests/fuzz/test_decoders.py",
    "tests/kv/client_suite/test_forks.py",
    "tests/kv/processes/test_cluster_file_replicas.py",
    "tests/redis/queue_traffic.py",
    "tests/redis/raw_redis_client.py",
)
"""Files of one suite or subject from which many suites import."""


class Suite(NamedTuple):
    about: str
    tests: str
    """Beginnings of paths below tests/. The longest one that fits a file counts."""
    subjects: str
    """What its processes can reach. A run that reaches more says so, and is not recorded."""
    soak_slices: int = 1
    """Slices with the full dose; none if the suite has no other dose than that of CI."""
    timed_slices: int = 0
    """Further ones, which have only the tests with the mark `real_timeouts`."""
    has_processes: bool = True
    """Whether the soak also runs it with random stalls."""


QUICK = "quick"
SUITES = {
    # It needs nothing but the extra `test`, and has every file that is not named below.
    QUICK: Suite(
        "the quick tests of every part",
        """
        bench/test_compare bench/test_verdicts cli/test_cli cli/test_keys_cli
        cli/test_plain_flags cli/test_suggestions kv/client_suite/test_coordination
        kv/processes/test_up.py labs/locks/test_lock_server labs/primary_backup/test_store_server
        labs/views/test_view_service mapreduce/processes/test_faults playground/
        shards/admin/test_shard_map shards/test_shards_command
        testing/chaos/test_fault_plan testing/chaos/test_invariants
        """,
        ALL,
        soak_slices=3,
    ),
    # The longest come first, so that no core waits for the end of one.
    "spark": Suite(
        "jobs on a Spark cluster; needs Java",
        "mapreduce/spark/ project/test_interrupted_runs",
        "jobs spark",
        soak_slices=2,
    ),
    "redis": Suite(
        "Redis clients and libraries, beside a real Redis; needs Node.js",
        "redis/processes/ kv/processes/test_readers",
        "redis",
        soak_slices=3,
    ),
    "store": Suite(
        "replicas and stores on real processes, under faults",
        """
        kv/locks/test_locked_command kv/processes/ replica/processes/ replicated/test_chaos
        replicated/test_service runtime/test_shared_clients
        cli/test_kv_reads project/test_process_leaks
        """,
        "labs redis store-pages",
        soak_slices=2,
    ),
    "packaging": Suite(
        "the sdist and its wheel, the public API, and the commands of the README and the manual",
        """
        project/test_documentation project/test_manual project/test_optional_library
        project/test_packaging project/test_readme project/test_suite_runs cli/test_json_keys
        project/test_release project/test_macos_kernels project/test_public_api
        kv/processes/test_deployment_examples cli/test_installation web/browser/test_screenshots
        """,
        ALL,
    ),
    "operations": Suite(
        "hosts, upgrades, dashboards and temporary stores, whose replicas load the Redis gateway",
        """
        shards/deployments/test_hosts shards/deployments/test_wrong_parts web/processes/
        shards/group/test_target_down kv/processes/test_cluster_file_replicas
        kv/processes/test_full_disk kv/processes/test_rights kv/processes/test_status_warnings
        kv/processes/test_descriptors kv/processes/test_disk_quota
        kv/processes/test_memory kv/processes/test_upgrade kv/client_suite/test_keys
        testing/test_pytest_plugin testing/test_temporary_store kv/processes/test_replaced_members
        """,
        "redis store-pages tool-pages",
        soak_slices=2,
    ),
    "commands": Suite(
        "commands and benchmarks that use the store, jobs and the Redis gateway together",
        """
        cli/test_kv_cli cli/test_kv_containers cli/test_keys_user cli/test_chaos_command
        cli/test_input_limits cli/test_standard_streams kv/processes/test_store_checks
        kv/client_suite/test_forks redis/processes/test_export mapreduce/outputs/test_store_sink
        bench/test_store benchmarks/test_store project/test_compiled_modules
        project/test_minimal_python cli/test_kv_transfer
        kv/processes/test_quarantine cli/test_chaos_server benchmarks/test_kernel_workloads
        cli/test_terminal cli/test_fault_reports cli/test_saved_files cli/test_result_files
        """,
        "bench jobs labs redis simulations store-pages tool-pages",
        soak_slices=2,
    ),
    "shards": Suite(
        "sharded stores on real processes",
        """
        shards/admin/ shards/deployments/ shards/group/test_copies
        shards/test_maintenance_of_clients shards/test_store_in_use
        """,
        "store-pages",
    ),
    "extras": Suite(
        "Parquet, URLs, S3, spreadsheets, other processors",
        """
        fuzz/test_fields_sanitized kernels/words/test_instruction_sets
        mapreduce/apps/test_field_option mapreduce/inputs/test_codecs
        mapreduce/inputs/test_field_documents mapreduce/inputs/test_json_documents
        mapreduce/inputs/test_csv_settings mapreduce/inputs/test_http
        mapreduce/inputs/test_input_sources mapreduce/inputs/test_par mapreduce/inputs/test_random
        mapreduce/inputs/test_record_types mapreduce/inputs/test_remote mapreduce/inputs/test_s3
        mapreduce/outputs/test_manifest_places mapreduce/outputs/test_output_columns
        mapreduce/outputs/test_output_formats mapreduce/outputs/test_output_readers
        mapreduce/outputs/test_outputs_page mapreduce/outputs/test_parquet
        mapreduce/outputs/test_remote_sink mapreduce/outputs/test_spreadsheet mapreduce/test_join
        mapreduce/test_memory_inputs mapreduce/test_numpy_values mapreduce/test_batch_aggregation
        mapreduce/test_value_identity mapreduce/inputs/test_skip_counts
        mapreduce/inputs/test_document_identity
        mapreduce/test_batches project/test_manylinux mapreduce/counting/test_count_urls
        """,
        "jobs job-pages",
        soak_slices=2,
    ),
    "text": Suite(
        "words of all scripts, documents such as HTML and PDF, and tables of counts",
        "mapreduce/text/",
        "jobs job-pages",
    ),
    "store-labs": Suite(
        "the labs of the store and of the shards",
        "labs/kv/ labs/shards/",
        "labs redis simulations",
        soak_slices=2,
        timed_slices=3,
    ),
    "store-simulations": Suite(
        "the simulations of the plain and the sharded store",
        """
        testing/simulations/test_checks testing/simulations/test_kv
        testing/simulations/test_redis testing/simulations/test_shards shards/test_quota
        shards/group/test_lease_time shards/group/test_old_locks testing/simulations/test_links
        """,
        "simulations redis labs",
        soak_slices=3,
        has_processes=False,
    ),
    "simulations": Suite(
        "the simulations of Raft and of the disk, and the model checker",
        """
        testing/simulations/ testing/test_model_checker replica/test_deferrable_acks
        replica/test_event_trace
        """,
        "simulations labs",
        soak_slices=3,
        has_processes=False,
    ),
    "faults": Suite(
        "power loss, failpoints, and the kill test of the store", "testing/", "labs", soak_slices=3
    ),
    "crash": Suite(
        "crash tests of the files of real programs and libraries",
        "testing/crash/",
        "jobs tool-pages",
        soak_slices=2,
    ),
    "labs": Suite(
        "the other labs, and the teaching services",
        "labs/",
        "labs simulations",
        timed_slices=1,
    ),
    "instruments": Suite(
        "benchmarks of jobs, pages in a browser, the command line",
        """
        bench/ benchmarks/ cli/ kv/processes/test_encrypted_hosts web/browser/
        labs/test_services_cli testing/simulations/test_services
        """,
        "bench jobs labs simulations store-pages tool-pages",
        soak_slices=2,
    ),
    "jobs": Suite(
        "jobs on real processes, under faults",
        """
        labs/test_mr mapreduce/loading/test_programs mapreduce/monitoring/test_w
        mapreduce/loading/test_starts mapreduce/loading/test_sent_values
        mapreduce/test_map_only mapreduce/test_pipeline mapreduce/test_steps
        mapreduce/processes/ runtime/test_supervisor
        testing/test_job_chaos mapreduce/apps/test_count_options mapreduce/apps/test_grep_filter
        mapreduce/inputs/test_archives mapreduce/test_job_model testing/simulations/test_mapreduce
        testing/chaos/test_instrumented_process testing/chaos/test_power_loss_engine
        testing/simulations/test_cluster testing/simulations/test_runner
        """,
        "jobs job-pages labs simulations",
        soak_slices=3,
    ),
    "stored": Suite("the stored data of every release", "stored/", "redis jobs", soak_slices=0),
    "releases": Suite(
        "upgrades from the previous release; needs the history", "releases/", "redis jobs"
    ),
    "manuals": Suite(
        "the examples of the previous release's manual, with today's code; needs the history",
        "releases/manuals/",
        ALL,
    ),
    "exhaustive": Suite(
        "kernels, parsers and logs with every code point, cut or flipped bit",
        """
        fuzz/test_hostile kernels/shuffle/test_count_merge kernels/store/test_key_table
        kernels/words/test_words kv/server/test_quiet_watches storage/test_log_corruption
        """,
        "jobs labs simulations",
        has_processes=False,
    ),
    "macos": Suite(
        "jobs, the store and the kill tests with only the calls that macOS has",
        "macos/",
        "bench jobs labs redis simulations",
        soak_slices=0,
    ),
    "ageing": Suite(
        "memory, descriptors and disk of stores after many operations and restarts",
        "kv/ageing/",
        "redis",
        soak_slices=2,
    ),
    "clients": Suite("the clients of the store, plain and sharded", "kv/client_suite/", ""),
}

PREFIXES = {prefix: name for name, suite in SUITES.items() for prefix in suite.tests.split()}
_SUBJECT_PREFIXES = {prefix: name for name, paths in SUBJECTS.items() for prefix in paths.split()}


def _longest_match(path: str, prefixes: Mapping[str, str]) -> str | None:
    return prefixes.get(max(filter(path.startswith, prefixes), key=len, default=""))


def suite_of(path: str) -> str:
    """Return the suite of a test file, given by its path below tests/."""
    return _longest_match(path, PREFIXES) or QUICK


def can_reach(name: str, path: str) -> bool:
    """Return whether a suite depends on a file of the repository."""
    subjects = SUITES[name].subjects
    if subjects == ALL or path in SHARED:
        return True
    if path.startswith("tests/") and path.rpartition("/")[2].startswith("test_"):
        return suite_of(path.removeprefix("tests/")) == name
    return _longest_match(path, _SUBJECT_PREFIXES) in (None, *subjects.split())


if __name__ == "__main__":  # for the Makefile
    for name, suite in list(SUITES.items())[1:]:
        print(f"test-{name}\t{suite.about}")
