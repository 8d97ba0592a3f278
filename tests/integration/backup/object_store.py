"""An object store on this machine: moto's server, which answers as S3 does."""

from __future__ import annotations

import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from millpond._local.ports import free_ports
from tests.support.awake import awake

BUCKET: Final = "backups"
START_SECONDS_MAX: Final = 60.0


@contextmanager
def bucket_served() -> Iterator[str]:
    """The URL of an empty bucket. The environment has what a client needs meanwhile."""
    (port,) = free_ports(1)
    endpoint = f"http://127.0.0.1:{port}"
    command = (sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", str(port))
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        _create_bucket(f"{endpoint}/{BUCKET}", process)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("AWS_ENDPOINT_URL", endpoint)
            patch.setenv("AWS_ALLOW_HTTP", "true")
            patch.setenv("AWS_REGION", "us-east-1")
            patch.setenv("AWS_ACCESS_KEY_ID", "test")
            patch.setenv("AWS_SECRET_ACCESS_KEY", "test")
            yield f"s3://{BUCKET}"
    finally:
        process.kill()
        process.wait()


def _create_bucket(url: str, process: subprocess.Popen[bytes]) -> None:
    """Wait until the server is there, too."""
    deadline = awake() + START_SECONDS_MAX
    while True:
        try:
            with urllib.request.urlopen(urllib.request.Request(url, method="PUT"), timeout=10):
                return
        except OSError:
            assert process.poll() is None, "the server has ended"
            assert awake() < deadline, "the server did not start"
            time.sleep(0.05)
