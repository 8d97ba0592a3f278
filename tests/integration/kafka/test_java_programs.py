"""Flink and Kafka Streams, exactly once through faults: `make kafka` installs and runs them."""

from __future__ import annotations

import os
import subprocess
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from tests.integration.kafka.deployment import deployed
from tests.support.awake import awake

JARS = os.environ.get("KAFKA_JARS")
pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif(JARS is None, reason="Flink and Streams are not installed: make kafka"),
]

PROGRAMS = Path(__file__).with_name("programs") / "java"
JAVA = ("java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", "-Xmx512m")
PARTITIONS = 2
RECORDS = 200
"""How many records are written before each fault, and after the last."""
STEP_SECONDS = 120
RECONNECT = {"reconnect.backoff.max.ms": 500, "log_level": 0}


def copies(values):
    return values


def counts(values):
    totals = Counter(value[-1] for value in values)
    return [f"{key}:{count + 1}" for key, total in totals.items() for count in range(total)]


@pytest.mark.parametrize(
    ("program", "libraries", "results_of"),
    [
        ("FlinkCopy", ["programs/*"], copies),
        ("StreamsCount", ["kafka-clients-*.jar", "programs/*"], counts),
    ],
    ids=["Flink", "Streams"],
)
def test_each_record_counts_once(program, libraries, results_of, name, tmp_path):
    """Each fault comes when the first results of new records can be read, committed or not."""
    source, target, log = f"{name}-in", f"{name}-out", tmp_path / "log"
    jars = ":".join(str(jar) for pattern in libraries for jar in sorted(Path(JARS).glob(pattern)))
    compiling = ("javac", "-proc:none", "-cp", jars, "-d", tmp_path, PROGRAMS / f"{program}.java")
    subprocess.run(compiling, check=True, timeout=STEP_SECONDS)
    with deployed() as kafka, log.open("w") as output:
        kafka.create_topics(source, target, partitions=PARTITIONS)
        settings = {"bootstrap.servers": kafka.address} | RECONNECT
        writer = Producer(settings | {"enable.idempotence": True})
        command = (*JAVA, f"-Djava.io.tmpdir={tmp_path}", "-cp", f"{tmp_path}:{jars}", program)
        command += (kafka.address, source, target, tmp_path / "state")
        with (
            closing(Reader(settings, target, "read_uncommitted")) as written,
            closing(Reader(settings, target, "read_committed")) as committed,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output) as java,
        ):

            def read_until(reader, is_enough):
                until = awake() + STEP_SECONDS
                while not is_enough(reader.poll()):
                    is_at_work = java.poll() is None and awake() < until
                    assert is_at_work, log.read_text()[-5000:]

            values = []
            for fault in (
                kafka.restart_gateway,
                lambda: kafka.kill_leader(target),
                lambda: kafka.restart_gateway(kill=True),
                lambda: None,
            ):
                before = set(results_of(values))
                values += map(str, range(len(values), len(values) + RECORDS))
                for value in values[-RECORDS:]:
                    writer.produce(source, value, partition=int(value) % PARTITIONS)
                assert writer.flush(STEP_SECONDS) == 0
                read_until(written, lambda found, before=before: set(found) - before)
                fault()
            expected = results_of(values)
            read_until(committed, lambda found: set(found) >= set(expected))
            java.communicate(timeout=STEP_SECONDS)
            assert Counter(committed.poll()) == Counter(expected)


class Reader:
    """Reads all partitions of a topic from their beginning."""

    def __init__(self, settings, topic, isolation):
        own = {"group.id": "unused", "enable.auto.commit": False, "isolation.level": isolation}
        self._consumer = Consumer(settings | own)
        self._consumer.assign(
            [TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(PARTITIONS)]
        )
        self._values = []

    def poll(self):
        """All values so far."""
        found = self._consumer.consume(10_000, timeout=0.05)
        self._values += [each.value().decode() for each in found if each.error() is None]
        return self._values

    def close(self):
        self._consumer.close()
