"""A job as tasks of Ray Core: each map task returns one object for each reduce task.

Ray has no setting that keeps all of its servers and requests on this computer. So this program
only runs in a network namespace of its own, which has nothing but the loopback interface.

usage: unshare --map-root-user --net python job_ray.py JOB WORKERS OUTPUT_FOLDER INPUT...
"""

import fcntl
import os
import socket
import struct
import sys
import tempfile
import zlib
from pathlib import Path

from job_tasks import Groups, map_task, reduce_task, shares

SIOCSIFFLAGS, IFF_UP = 0x8914, 1


def stay_on_loopback(home: str) -> None:
    """Bring up the loopback interface, and turn off every feature that makes Ray look for other
    computers."""
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        sys.exit("Start this program with `unshare --map-root-user --net`.")
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    # Without this file Ray queries the metadata services of clouds, even with usage statistics off.
    Path(home, "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    os.environ["HOME"] = home
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # on Linux too: the node is 127.0.0.1


def hash_key(key: str) -> int:
    return zlib.crc32(key.encode())


def run(job: str, workers: int, output: str, inputs: tuple[str, ...], home: str) -> None:
    import ray

    @ray.remote(num_returns=workers)
    def map_share(paths: list[str]) -> list[Groups] | Groups:
        pieces = map_task(job, paths, workers, hash_key)
        return pieces if workers > 1 else pieces[0]

    @ray.remote
    def reduce_partition(partition: int, *pieces: Groups) -> None:
        reduce_task(job, pieces, f"{output}/part-{partition}")

    ray.init("local", num_cpus=workers, include_dashboard=False, _temp_dir=home)
    try:
        mapped = [map_share.remote(paths) for paths in shares(inputs, workers)]
        partitions = zip(*mapped, strict=True) if workers > 1 else [mapped]
        ray.get([reduce_partition.remote(n, *pieces) for n, pieces in enumerate(partitions)])
    finally:
        ray.shutdown()


def main(job: str, workers: str, output: str, *inputs: str) -> None:
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as home:
        stay_on_loopback(home)
        os.makedirs(output)
        run(job, int(workers), output, inputs, home)


if __name__ == "__main__":
    main(*sys.argv[1:])
