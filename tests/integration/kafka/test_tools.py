"""Kafka's own tools, Kafka Connect, and kcat at work: `make kafka` installs and runs them."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest
from confluent_kafka import Producer

from tests.integration.kafka.jvm import JARS, JAVA
from tests.support.awake import awake

pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif(JARS is None, reason="Kafka's tools are not installed: make kafka"),
]

TOOL_SECONDS: Final = 60


def run(command: Sequence[str], text: str = "", **environment: str) -> str:
    """What a program prints, which has to end well."""
    more = {"capture_output": True, "text": True, "timeout": TOOL_SECONDS, "env": os.environ | environment}
    done = subprocess.run(command, input=text, check=False, **more)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def tool(address: str, name: str, *arguments: str, text: str = "") -> str:
    """The same for a tool of Kafka's."""
    return run((*JAVA, name, "--bootstrap-server", address, *arguments), text)


def test_topics_and_settings(gateways: tuple[str, str], name: str):
    topics, configs = "org.apache.kafka.tools.TopicCommand", "kafka.admin.ConfigCommand"
    more = ("--partitions", "2", "--replication-factor", "1", "--config", "retention.ms=100000")
    tool(gateways[0], topics, "--create", "--topic", name, *more)
    told = tool(gateways[1], topics, "--describe", "--topic", name)
    assert "PartitionCount: 2" in told
    assert "Configs: retention.ms=100000" in told
    which = ("--entity-type", "topics", "--entity-name", name)
    change = ("--add-config", "segment.bytes=1048576", "--delete-config", "retention.ms")
    tool(gateways[0], configs, "--alter", *which, *change)
    told = tool(gateways[1], configs, "--describe", *which)
    assert "segment.bytes=1048576" in told
    assert "retention.ms" not in told


@pytest.mark.parametrize("protocol", [pytest.param("classic", marks=pytest.mark.gate), "consumer"])
def test_records_and_groups(gateways: tuple[str, str], name: str, protocol: str):
    address = gateways[0]
    lines = [f"key-{number % 7}:value {number}" for number in range(100)]
    keys = ("--property", "parse.key=true", "--property", "key.separator=:")
    producer = "org.apache.kafka.tools.ConsoleProducer"
    tool(address, producer, "--topic", name, *keys, text="\n".join(lines) + "\n")
    consumer = "org.apache.kafka.tools.consumer.ConsoleConsumer"
    shown = ("--property", "print.key=true", "--property", "key.separator=:")
    served = ("--consumer-property", f"group.protocol={protocol}")
    which = ("--topic", name, "--group", name, "--from-beginning", "--max-messages", "100", *served)
    assert sorted(tool(address, consumer, *which, *shown).splitlines()) == sorted(lines)
    groups = "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"
    told = tool(gateways[1], groups, "--describe", "--group", name)
    lags = [int(line.split()[5]) for line in told.splitlines() if line.startswith(f"{name} ")]
    assert sum(lags) == 0 < len(lags), told
    reset = ("--reset-offsets", "--group", name, "--topic", name, "--to-earliest", "--execute")
    tool(address, groups, *reset)
    again = tool(address, consumer, "--topic", name, "--group", name, "--max-messages", "100", *served)
    assert len(again.splitlines()) == 100


def test_kafka_connect_copies_a_file_through_a_topic(gateways: tuple[str, str], name: str, tmp_path: Path):
    source, sink = tmp_path / "source.txt", tmp_path / "sink.txt"
    lines = "".join(f"line {number}\n" for number in range(1000))
    source.write_text(lines)
    text = "org.apache.kafka.connect.storage.StringConverter"
    worker = {
        "bootstrap.servers": ",".join(gateways),
        "key.converter": text,
        "value.converter": text,
        "offset.storage.file.filename": tmp_path / "offsets",
        "offset.flush.interval.ms": 1000,
        "listeners": "HTTP://127.0.0.1:0",
        "plugin.discovery": "service_load",
    }
    one = {"name": "source", "connector.class": "FileStreamSource", "file": source, "topic": name}
    other = {"name": "sink", "connector.class": "FileStreamSink", "file": sink, "topics": name}
    files = []
    for title, settings in (("worker", worker), ("source", one), ("sink", other)):
        files.append(tmp_path / f"{title}.properties")
        files[-1].write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    log = tmp_path / "log"
    command = (*JAVA, "org.apache.kafka.connect.cli.ConnectStandalone", *map(str, files))
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as connect:
        try:
            until = awake() + TOOL_SECONDS
            while not sink.exists() or len(sink.read_text()) < len(lines):
                is_at_work = connect.poll() is None and awake() < until
                assert is_at_work, log.read_text()[-5000:]
                time.sleep(0.2)
        finally:
            connect.terminate()
    assert sink.read_text() == lines


@pytest.mark.gate
def test_kcat(gateways: tuple[str, str], name: str):
    unpacked = Path(JARS or "", "kcat")
    program = shutil.which("kcat") or str(unpacked / "bin" / "kcat")
    libraries = {"LD_LIBRARY_PATH": ":".join(map(str, unpacked.glob("debian/usr/lib/*")))}

    def kcat(*arguments: str, text: str = "") -> str:
        return run((program, "-b", ",".join(gateways), *arguments), text, **libraries)

    kcat("-P", "-t", name, "-K", ":", "-H", "shop=acme", "-z", "lz4", text="k:one\nk:two\n")
    assert f'topic "{name}"' in kcat("-L")
    assert kcat("-C", "-t", name, "-e", "-q", "-f", "%k %s %h\n") == "k one shop=acme\nk two shop=acme\n"
    assert kcat("-G", name, "-e", "-q", "-X", "auto.offset.reset=earliest", name) == "one\ntwo\n"


def test_transactions(gateways: tuple[str, str], topic: str):
    command = "org.apache.kafka.tools.TransactionsCommand"
    writer = Producer({"bootstrap.servers": gateways[0], "transactional.id": topic})
    writer.init_transactions(TOOL_SECONDS)
    writer.begin_transaction()
    writer.produce(topic, b"open")
    assert writer.flush(TOOL_SECONDS) == 0
    (listed,) = (line.split() for line in tool(gateways[0], command, "list").splitlines() if topic in line)
    assert listed[3] == "Ongoing"
    assert f"{topic}-0" in tool(gateways[1], command, "describe", "--transactional-id", topic)
    told = tool(gateways[1], command, "describe-producers", "--topic", topic, "--partition", "0")
    producer_id, *_, first_offset = told.splitlines()[1].split()
    assert (producer_id, first_offset) == (listed[2], "0")
    writer.abort_transaction(TOOL_SECONDS)
