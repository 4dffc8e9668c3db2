"""Attaches the archives in a folder to the release of a tag: `release.py TAG FOLDER`.

The tag must name the version, and the sdist and every wheel must be there. A release that does not
exist yet is created, with the version's section of the changelog. It needs GitHub's program `gh`.
"""

import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PLATFORMS = ("manylinux*_x86_64", "manylinux*_aarch64", "macosx*_arm64")


def main(tag: str, folder: str) -> int:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    version = project["project"]["version"]
    if tag != f"v{version}":
        sys.exit(f"The tag {tag!r} does not name the version of pyproject.toml: use v{version}.")
    pythons = [one.removesuffix("-*") for one in project["tool"]["cibuildwheel"]["build"]]
    endings = [f"-{one}-{one}-{platform}.whl" for one in pythons for platform in PLATFORMS]
    files = []
    for pattern in [f"engine-{version}{ending}" for ending in (".tar.gz", *endings)]:
        if len(found := list(Path(folder).glob(pattern))) != 1:
            sys.exit(f"{folder} has {len(found)} files named {pattern}: a release needs one.")
        files += found
    if subprocess.run(["gh", "release", "view", tag], capture_output=True).returncode == 0:
        return subprocess.call(["gh", "release", "upload", tag, "--clobber", *files])
    notes = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {version}\n")[2].split("\n## ")[0]
    if not notes:
        sys.exit(f"CHANGELOG.md has no heading `## {version}`: add the section of this release.")
    create = ["gh", "release", "create", tag, "--verify-tag", "--notes-file", "-", *files]
    return subprocess.run(create, input=notes, text=True).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
