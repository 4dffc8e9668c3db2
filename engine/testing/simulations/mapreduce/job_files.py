"""Files of a simulated job, by name: journal, buffer, runs, parts, outputs and the manifest.

They are on a simulated disk, which loses unsynced data and names at a power loss.
"""

from __future__ import annotations

from random import Random

from engine.testing.simulator.disk import SimulatedDisk

JOURNAL = "journal"
MANIFEST = "manifest"
CHUNK_PREFIX = "chunk-"


def output_name(partition: int) -> str:
    """Return the name of a partition's published output."""
    return f"output-{partition}"


class JobFiles(SimulatedDisk):
    """Disk of a job. Syncs take effect at once; the simulation delays them itself."""

    def __init__(self, rng: Random) -> None:
        super().__init__(rng)
        self.synchronous = True
        self.job_ended = False
        """True once the job's scratch files have been deleted. Workers can write no more files
        after that."""
        self.restore_file(JOURNAL, b"")

    def exists(self, name: str) -> bool:
        return name in self.names()

    def read(self, name: str) -> bytes:
        """Return the content of a file. Raises FileNotFoundError if it is missing."""
        file = self.open(name)
        return file.read(0, file.size())

    def append(self, name: str, data: bytes) -> None:
        """Append to a file, and create it if needed."""
        file = self.open(name) if self.exists(name) else self.create(name)
        file.write(file.size(), [data])

    def delete(self, name: str) -> None:
        """Remove a file; a missing file is ignored."""
        if self.exists(name):
            self.remove(name)

    def delete_scratch(self) -> None:
        """Remove the job's intermediate files: sorted runs, unpublished parts of the output, and
        buffered chunks."""
        self.job_ended = True
        for name in self.names():
            if name.startswith(("run-", "part-", CHUNK_PREFIX)):
                self.remove(name)
