"""Metrics and status between the commands and replicas of 0.2 and of this release."""

from __future__ import annotations

from kv.running_cluster import cluster
from releases.installation import CURRENT
from support import eventually


def test_both_releases_read_the_status_of_both(installation, tmp_path):
    def metrics(version):
        ran = installation.run(version, "kv", "metrics", "--cluster", group.dir)
        assert (ran.code, ran.err) == (0, "")
        return 'engine_kv_up{replica="1"} 1' in ran.out and ran.out

    def has_histograms(version):
        assert installation.run(version, "kv", "put", "k", "v", "--cluster", group.dir).code == 0
        assert installation.run(version, "kv", "status", "--cluster", group.dir).code == 0
        return "duration" in eventually(lambda: metrics(version), "an answer to the scrape")

    with cluster(tmp_path, "--replicas", "1") as group:
        assert not has_histograms(CURRENT)
        installation.install(CURRENT)
        group.wait_until_restarted(1, group.kill(1))
        assert (has_histograms("0.2"), has_histograms(CURRENT)) == (False, True)
