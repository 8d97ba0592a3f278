"""HTTP clients of other languages, at their defaults: none is told a content type or a version of HTTP."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.gateway import Gateway

pytestmark = pytest.mark.proofs

PROGRAMS = Path(__file__).with_name("programs")
COMMANDS = {
    "java": ("-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", "-Xmx128m", "Post.java"),
    "go": ("run", "post.go"),
    "node": ("post.mjs",),
}
BODIES = (
    "an order",
    '[{"key": 7, "value": "first"}, {"key": "", "value": {"n": 2}}]',
    '{"key": "k", "value": "alone"}',
    '{"value": "line 1"}\n{"value": "line 2"}\n',
    "x" * 100_000,
)
STORED = [
    (None, "an order"),
    ("7", "first"),
    ("", {"n": 2}),
    ("k", "alone"),
    (None, "line 1"),
    (None, "line 2"),
    (None, "x" * 100_000),
]
STORED_AS_TEXT = [*STORED[:3], *((None, body) for body in BODIES[2:])]
"""With text/plain or no content type, only a list has messages. curl names a form."""


@pytest.mark.timeout(300)  # the first time, Go compiles its library
@pytest.mark.parametrize("program", ["curl", *COMMANDS])
def test_what_a_client_sends_is_stored(gateway: Gateway, program: str):
    if shutil.which(program) is None:
        pytest.skip(f"{program} is not installed")
    topic = gateway.topic()
    url = f"http://{gateway.address}/v1/topics/{topic}/messages"
    if program == "curl":
        requests = [("--next", "-sS", "--http2", "-w", "\\n", "--data-binary", body, url) for body in BODIES]
        arguments = [word for request in requests for word in request][1:]
    else:
        arguments = [*COMMANDS[program], url, *BODIES]
    environment = os.environ | {"no_proxy": "127.0.0.1"}
    ran = subprocess.run(
        [program, *arguments], cwd=PROGRAMS, env=environment, capture_output=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
    results = [each for line in ran.stdout.splitlines() for each in json.loads(line)["results"]]
    stored = STORED if program == "curl" else STORED_AS_TEXT
    assert [each["offset"] for each in results] == list(range(len(stored)))
    found = gateway.ok("GET", f"/consume?topic={topic}")["messages"]
    assert [(each["key"], each["value"]) for each in found] == stored
