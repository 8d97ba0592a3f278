"""The Docker guide on a real engine, with each installed generation of Compose: `make containers`."""

import os
import subprocess

import pytest

from tests.containers.project import Project

pytestmark = pytest.mark.foreign


@pytest.fixture(params=["docker compose", "docker-compose"], ids=["v2", "v1"])
def project(request, tmp_path):
    if not os.environ.get("CONTAINERS_CHECK"):
        pytest.skip("needs a Docker engine: make containers")
    if subprocess.run(f"{request.param} version", shell=True, capture_output=True, check=False).returncode:
        pytest.skip(f"needs `{request.param}`")
    created = Project(request.param, tmp_path / "millpond")
    yield created
    created.remove()
