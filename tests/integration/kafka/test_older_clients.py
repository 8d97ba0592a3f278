"""The previous major version of each client administers a topic, writes to it, and reads it in a group.

`make kafka` installs them. sarama and kafka-go have had only one major version.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Final

import pytest

pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif("KAFKA_JARS" not in os.environ, reason="the clients are not installed: make kafka"),
]

BUILT: Final = Path(os.environ.get("KAFKA_JARS", ""))
SOURCES: Final = Path(__file__).with_name("programs") / "older"
_PYTHON: Final = BUILT / "older/bin/python", SOURCES / "round_trip.py"
CLIENTS: Final = {
    "kafka-python-2": ("older", *_PYTHON, "kafka-python"),
    "confluent-kafka-1": ("older", *_PYTHON, "confluent-kafka"),
    "aiokafka-0.12": ("older", *_PYTHON, "aiokafka"),
    "java-3": ("programs", "java", "-ea:RoundTrip", "-cp", BUILT / "programs/*", SOURCES / "RoundTrip.java"),
    "kafkajs-1": ("node", "node", SOURCES / "round_trip.js", BUILT / "node/node_modules/kafkajs1"),
}
"""The folder below `.kafka/` that each needs, and its command."""


@pytest.mark.parametrize("client", CLIENTS)
def test_a_round_trip(gateways: tuple[str, str], name: str, client: str):
    kit, *command = CLIENTS[client]
    if not (BUILT / kit / ".installed").exists():
        pytest.skip(f"NOT TESTED: {BUILT / kit} could not be installed")
    ran = subprocess.run(
        [*command, gateways[0], name], capture_output=True, text=True, timeout=90, check=False
    )
    assert (ran.returncode, ran.stdout) == (0, "abc 3\n"), ran.stderr[-3000:]
