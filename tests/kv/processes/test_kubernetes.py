"""The manifests of docs/deploy pass the schema of Kubernetes, and their commands run as its users
on folders like its mounts. Only paths, host names and ports are replaced."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from code_rules import ROOT
from service_manager import free_ports, wait_for_probe
from support import WATCHDOG, engine, engine_command, eventually, import_or_skip, run

PAGE = (ROOT / "docs/store/deploying.md").read_text().partition("## Kubernetes")[2]
COMMANDS = [shlex.split(line) for line in PAGE.split("```")[1].replace("\\\n", "").splitlines()][1:]
Secrets = dict[str, dict[str, bytes]]


@pytest.fixture(scope="module")
def manifests() -> dict[str, Any]:
    """Return the objects that the manual applies, by kind."""
    import_or_skip("kubernetes_validate", "test")
    yaml = import_or_skip("yaml", "test")
    assert COMMANDS[-1][:2] == ["kubectl", "apply"]
    texts = [(ROOT / path).read_text() for path in COMMANDS[-1][3::2]]
    return {one["kind"]: one for text in texts for one in yaml.safe_load_all(text)}


@pytest.fixture
def root() -> Iterator[Path]:
    """Return a folder outside of pytest's, which other users cannot enter."""
    if os.geteuid() != 0:
        pytest.skip("only root can act as other users")
    if not all(one.stat().st_mode & 1 for one in Path(os.path.realpath(sys.executable)).parents):
        pytest.skip("only root can run this Python")
    if not all(one.stat().st_mode & 1 for one in (ROOT, *ROOT.parents)):
        pytest.skip("only root can read this clone")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


def test_manifests_pass_the_strict_schema(manifests: dict[str, Any]) -> None:
    schemas = import_or_skip("kubernetes_validate", "test")
    assert set(manifests) == {"Service", "PodDisruptionBudget", "StatefulSet", "Pod"}
    for manifest in manifests.values():
        schemas.validate(manifest, "1.32", strict=True)
    mistyped = {**manifests["StatefulSet"]["spec"], "replica": 3}
    with pytest.raises(schemas.ValidationError):
        schemas.validate({**manifests["StatefulSet"], "spec": mistyped}, "1.32", strict=True)


def test_image_has_the_extra_for_scripts() -> None:
    assert "'/source[lua]'" in (ROOT / "docs/deploy/Dockerfile").read_text()


def apply_fs_group(volume: Path, group: int, *, is_read_only: bool = False) -> None:
    """Change the group and the modes of a volume, as the kubelet does at each mount."""
    mask = 0o440 if is_read_only else 0o660
    for folder, _, files in os.walk(volume):
        for path in (Path(folder), *[Path(folder, name) for name in files]):
            if not path.is_symlink():
                os.chown(path, -1, group)
                path.chmod(path.stat().st_mode | mask | (0o2110 if path.is_dir() else 0))


def new_volume(path: Path, group: int) -> Path:
    (path / "lost+found").mkdir(0o700, parents=True)
    path.chmod(0o755)
    apply_fs_group(path, group)
    return path


def mount_secret(path: Path, files: dict[str, bytes], mode: int, group: int) -> None:
    """Write or update a secret, as the kubelet does."""
    path.mkdir(exist_ok=True)
    path.chmod(0o1777)
    version = Path(tempfile.mkdtemp(prefix="..20", dir=path))
    version.chmod(0o755)
    for name, content in files.items():
        (version / name).parent.mkdir(0o755, exist_ok=True)
        (version / name).write_bytes(content)
        (version / name).chmod(mode)
    apply_fs_group(path, group, is_read_only=True)
    (path / "..data_tmp").symlink_to(version.name)
    (path / "..data_tmp").rename(path / "..data")
    for name in set(os.listdir(version)) - set(os.listdir(path)):
        (path / name).symlink_to(f"..data/{name}")


class Pod:
    """Pod whose volumes are folders, and whose containers are processes of its user."""

    def __init__(self, root: Path, name: str, spec: Any, secrets: Secrets, port: int = 0) -> None:
        self.folder, self.name, self.spec, self.port = root / name, name, spec, port
        context = spec["securityContext"]
        self.group = context["fsGroup"]
        user = {"user": context["runAsUser"], "group": context["runAsGroup"]}
        variables = {"POD": name, "PATH": os.defpath}
        self.options = {**user, "extra_groups": [self.group], "cwd": "/", "env": variables}
        (self.container,) = spec["containers"]
        mounts = self.container["volumeMounts"]
        self.paths = {one["mountPath"]: str(self.folder / one["name"]) for one in mounts}
        self.volume = new_volume(self.folder / "data", self.group)
        self.mount(secrets)

    def mount(self, secrets: Secrets, mode: int = 0) -> None:
        for volume in self.spec["volumes"]:
            source = volume["secret"]
            content = secrets[source["secretName"]]
            files = {item["path"]: content[item["key"]] for item in source["items"]}
            mount_secret(
                self.folder / volume["name"], files, mode or source["defaultMode"], self.group
            )

    def localized(self, words: list[str]) -> list[str]:
        replacements = {**self.paths, "0.0.0.0:7080": f"127.0.0.1:{self.port}"}
        pattern = "|".join(map(re.escape, replacements))
        return [re.sub(pattern, lambda found: replacements[found[0]], word) for word in words]

    def run(self, *words: object) -> Any:
        """Run the container to its end, or another command of `engine` in it."""
        arguments = self.localized([*map(str, words)] or self.container["args"])
        return run(engine_command(*arguments), **self.options)

    @contextmanager
    def running(self) -> Iterator[None]:
        apply_fs_group(self.volume, self.group)
        for container in self.spec["initContainers"]:
            assert run(self.localized(container["command"]), **self.options).code == 0
        command = engine_command(*self.localized(self.container["args"]))
        with subprocess.Popen(command, **self.options) as process:
            try:
                yield
            finally:
                process.terminate()
        assert process.returncode == 0

    def wait_for(self, probe: str) -> None:
        request = self.container[f"{probe}Probe"]["httpGet"]
        assert request["port"] == 7080
        wait_for_probe(f"127.0.0.1:{self.port}", request["path"], 200)


def create_secrets(root: Path, hosts: dict[str, str]) -> Secrets:
    """Return the secrets that the manual's commands create from the folder `cluster`."""
    secrets: Secrets = {}
    for _, _, _, _, name, *flags in COMMANDS[1:-1]:
        secrets[name] = {}
        for flag in flags:
            key, _, source = flag.removeprefix("--from-file=").rpartition("=")
            parts = [hosts.get(part, part).replace(":", "-") for part in source.split("/")]
            path = root.joinpath(*parts)
            for file in path.iterdir() if path.is_dir() else [path]:
                secrets[name][key or file.name] = file.read_bytes()
    return secrets


def test_pods_serve_restart_and_follow_their_secret(manifests: dict[str, Any], root: Path) -> None:
    spec, first = manifests["StatefulSet"]["spec"], free_ports(12)
    names = [f"{manifests['StatefulSet']['metadata']['name']}-{n}" for n in range(spec["replicas"])]
    ports = {name: first + 4 * number for number, name in enumerate(names)}
    hosts = {f"{name}.{spec['serviceName']}": f"127.0.0.1:{ports[name]}" for name in names}
    _, *init, listed = COMMANDS[0]
    assert listed == ",".join(hosts)
    assert engine(*init, ",".join(hosts.values()), cwd=root).code == 0
    secrets = create_secrets(root, hosts)
    pods = [Pod(root, name, spec["template"]["spec"], secrets, ports[name] + 3) for name in names]
    client = Pod(root, "client", manifests["Pod"]["spec"], secrets)
    get = "kv", "get", "greeting", "--cluster", "/etc/engine", "--timeout", WATCHDOG
    with ExitStack() as stack:
        for pod in pods:
            stack.enter_context(pod.running())
        for pod in pods:
            pod.wait_for("liveness")
            pod.wait_for("readiness")
        assert (ran := client.run()).code == 0, ran
    with pods[0].running(), pods[1].running():
        assert client.run(*get).out == "hello\n"

        client.mount(secrets, mode=0o644)
        ran = client.run(*get)
        assert (ran.code, "client.secret is open to other users" in ran.err) == (6, True), ran
        client.mount(secrets)

        keys = root / "cluster/keys", root / "cluster/client/keys/client.public"
        assert engine("keys", "allow", *keys, "--role", "reader").code == 0
        for pod in pods:
            pod.mount(create_secrets(root, hosts))
        eventually(lambda: "may only read" in client.run().err, "the new role")


def test_root_of_a_volume_is_a_new_folder(manifests: dict[str, Any], root: Path) -> None:
    pod = Pod(root, "pod", manifests["Pod"]["spec"] | {"volumes": []}, {})
    assert (ran := pod.run("raft", "init", pod.volume)).code == 0, ran
    other = new_volume(root / "other", pod.group)
    assert (ran := pod.run("kv", "init", other, "--hosts", "127.0.0.1")).code == 0, ran
    shared = new_volume(root / "shared", pod.group)
    shared.chmod(0o777)
    assert pod.run("raft", "init", shared).code == 2
