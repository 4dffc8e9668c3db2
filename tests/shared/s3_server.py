"""A real S3 server on 127.0.0.1, in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
from support import import_or_skip

SERVER = """
import sys
from moto.server import ThreadedMotoServer

server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
"""


@contextmanager
def s3_server() -> Iterator[Any]:
    """Yield a client of a new server, at which the environment points with dummy credentials."""
    import_or_skip("s3fs", "remote")
    import_or_skip("moto", "test-extras")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("AWS_", "FSSPEC_")) or name.lower().endswith("_proxy"):
                patch.delenv(name)
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            patch.setenv(name, "testing")
        for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
            patch.setenv(name, os.devnull)
        patch.setenv("AWS_DEFAULT_REGION", "us-east-1")
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        with subprocess.Popen([sys.executable, "-c", SERVER], **pipes) as server:
            try:
                endpoint = f"http://127.0.0.1:{int(server.stdout.readline())}"
                patch.setenv("AWS_ENDPOINT_URL", endpoint)
                session = import_or_skip("boto3", "test-extras").Session("testing", "testing")
                with closing(session.client("s3", endpoint_url=endpoint)) as connected:
                    yield connected
            finally:
                server.kill()
