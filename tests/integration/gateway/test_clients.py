"""The examples in Go and TypeScript, with clients that are made from the description of the gateway."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.gateway import Gateway

pytestmark = pytest.mark.proofs


EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"
STEPS = {
    "http-go": ("go generate", "go mod tidy", "go vet .", "go run ."),
    "http-typescript": (
        "npm install --no-audit --no-fund",
        "npm run generate",
        "npm run check",
        "npm run start",
    ),
}
OFFLINE = re.compile(
    r"ENOTFOUND|EAI_AGAIN|ETIMEDOUT|ECONN|dial tcp|no such host|i/o timeout|TLS handshake|50[234] "
)
"""What the tools say when packages cannot be downloaded."""


@pytest.mark.timeout(1200)  # the first time, the generators are downloaded and compiled
@pytest.mark.parametrize("name", STEPS)
def test_a_generated_client_sends_a_message_and_works_on_it(gateway: Gateway, tmp_path: Path, name: str):
    tool = STEPS[name][0].partition(" ")[0]
    if shutil.which(tool) is None:
        pytest.skip(f"{tool} is not installed")
    site = tmp_path / name
    shutil.copytree(EXAMPLES / name, site)
    (site / "openapi.json").write_bytes(gateway.call("GET", "/openapi.json").body)
    environment = os.environ | {"MILLPOND_URL": f"http://{gateway.address}"}
    for step in STEPS[name]:
        ran = subprocess.run(
            step.split(),
            cwd=site,
            env=environment,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        if ran.returncode and step in STEPS[name][:2] and OFFLINE.search(ran.stdout):
            pytest.skip(f"{step} cannot download its packages here")
        assert ran.returncode == 0, (step, ran.stdout)
    assert "ada@example.org" in ran.stdout
    assert ran.stdout.endswith("done: 1\n")
