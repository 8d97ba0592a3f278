"""Programs on other clients of Kafka do their job through a gateway's restart and a killed broker.

`make kafka` builds those in `programs/`. Each reads one topic in a group and writes to a topic of its
own; the stream processors add a count by key. All run at once through the same faults, and each test judges
what one of them wrote. `PROGRAMS=sarama,faust` runs only those whose names begin so.
Faust has no run with exactly-once, since it writes its output outside its transactions, on Kafka too.
"""

from __future__ import annotations

import os
import subprocess
import threading
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.integration.kafka.deployment import Deployment, Kafka, deployed
from tests.integration.kafka.library_records import read, write
from tests.support.waiting import WAIT_SECONDS, block_until

BUILT: Final = Path(os.environ.get("KAFKA_JARS", ""))
SOURCES: Final = Path(__file__).with_name("programs")
pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif("KAFKA_JARS" not in os.environ, reason="the programs are not built: make kafka"),
    pytest.mark.timeout(600),
]

PARTITIONS: Final = 3
KEYS: Final = 7
RECORDS_PER_STEP: Final = 30
ABORTED: Final = "aborted"
MARKERS: Final = {b"\0\0\0\0": "abort marker", b"\0\0\0\1": "commit marker"}
"""By their keys."""


class Program(NamedTuple):
    client: str
    kit: str
    """The folder below `programs/` with its source, and below `.kafka/` with what it needs."""
    command: tuple[str | Path, ...]
    guarantee: str = "at-least-once"
    counts: bool = False
    reads_aborted: bool = False
    """Whether the client's default is `read_uncommitted`."""
    reads_markers: bool = False
    """Whether the client hands out the markers of transactions as records, as kafka-go does from Kafka."""

    @property
    def name(self) -> str:
        return f"{self.client}-{self.guarantee}"

    @property
    def is_built(self) -> bool:
        return (BUILT / self.kit / ".installed").exists()


_PYTHON: Final = BUILT / "python/bin/python"
_TRANSACTIONAL: Final = (
    Program("sarama", "go", (BUILT / "go/sarama",), reads_aborted=True),
    Program("kafkajs1", "node", ("node", SOURCES / "node/copy.js", BUILT / "node/node_modules/kafkajs1")),
    Program("kafkajs2", "node", ("node", SOURCES / "node/copy.js", BUILT / "node/node_modules/kafkajs2")),
    Program("quix", "python", (_PYTHON, SOURCES / "python/count_with_quix.py"), counts=True),
)
_WANTED: Final = tuple(os.environ.get("PROGRAMS", "").split(","))
PROGRAMS: Final = [
    each
    for each in (
        Program("kafka-go", "go", (BUILT / "go/kafka-go",), reads_aborted=True, reads_markers=True),
        Program(
            "faust",
            "python",
            (_PYTHON, SOURCES / "python/count_with_faust.py"),
            counts=True,
            reads_aborted=True,
        ),
        *_TRANSACTIONAL,
        *(each._replace(guarantee="exactly-once", reads_aborted=False) for each in _TRANSACTIONAL),
    )
    if each.name.startswith(_WANTED)
]


class Job:
    """A program at work, and what it has written."""

    def __init__(self, program: Program, kafka: Kafka, source: str, directory: Path) -> None:
        self.program = program
        self.group = f"{source}-{program.name}"
        self.output = f"{self.group}-out"
        self.written: list[tuple[str, ...]] = []
        """The key, the value and any count of each committed record, in the order of each partition."""
        self.failure = ""
        self.written_before_restart = 0
        replicas = 3 if isinstance(kafka, Deployment) else 1
        self._arguments = kafka.address, self.group, source, self.output, program.guarantee, str(replicas)
        self._directory = directory
        self._log = directory / f"{program.name}.log"

    def start(self) -> None:
        """Start it without local state."""
        empty = self._directory / uuid.uuid4().hex
        empty.mkdir()
        with self._log.open("a") as log:
            command = (*self.program.command, *self._arguments)
            self.process = subprocess.Popen(command, cwd=empty, stdout=log, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def fail(self, why: str) -> None:
        self.failure = self.failure or f"{why}; the end of {self._log}:\n{self._log.read_text()[-3000:]}"
        self.kill()


class Run:
    """The input of all jobs, and a reader of their output."""

    def __init__(self, kafka: Kafka, directory: Path, stack: ExitStack) -> None:
        self.source = f"in-{uuid.uuid4().hex[:8]}"
        self.jobs = {each: Job(each, kafka, self.source, directory) for each in PROGRAMS if each.is_built}
        self.sent: list[str] = []
        self._by_output = {job.output: job for job in self.jobs.values()}
        kafka.create_topics(self.source, *self._by_output, partitions=PARTITIONS)
        self._settings = {"bootstrap.servers": kafka.address, "log_level": 0, "reconnect.backoff.max.ms": 500}
        # Faust keeps a table for each partition number, so keys are placed as its own producer places them.
        self._sending = self._settings | {"partitioner": "murmur2"}
        self._producer = Producer(self._sending | {"enable.idempotence": True})
        stack.callback(delattr, self, "_producer")
        self._reader = Consumer(self._settings | {"group.id": self.source, "enable.auto.commit": False})
        stack.callback(self._reader.close)
        self._reader.assign(
            [TopicPartition(name, n, 0) for name in self._by_output for n in range(PARTITIONS)]
        )

    def send(self, count: int, producer: Producer | None = None) -> None:
        for _ in range(count):
            number = len(self.sent)
            self.sent.append(f"r{number}")
            (self._producer if producer is None else producer).produce(
                self.source, self.sent[-1], f"k{number % KEYS}"
            )

    def send_transactions(self) -> None:
        """Begin the input with an aborted transaction, and end it with the marker of a committed one."""
        producer = Producer(self._sending | {"transactional.id": self.source})
        producer.init_transactions(WAIT_SECONDS)
        producer.begin_transaction()
        producer.produce(self.source, ABORTED, ABORTED)
        assert producer.flush(WAIT_SECONDS) == 0
        producer.abort_transaction(WAIT_SECONDS)
        producer.begin_transaction()
        self.send(RECORDS_PER_STEP, producer)
        producer.commit_transaction(WAIT_SECONDS)

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Keep the programs busy during the block, and give them more to do after it."""
        is_over = threading.Event()

        def keep_sending() -> None:
            while not is_over.wait(0.1):
                self.send(1)

        thread = threading.Thread(target=keep_sending)
        thread.start()
        try:
            sent = len(self.sent)
            block_until(lambda: len(self.sent) > sent + KEYS)
            yield
        finally:
            is_over.set()
            thread.join()
        self.send(RECORDS_PER_STEP)

    def wait_for_output(self, when: str) -> None:
        """Wait until each job has written all input. Those that end or fall behind have failed."""
        assert self._producer.flush(WAIT_SECONDS) == 0

        def behind() -> list[Job]:
            for record in self._reader.consume(10_000, 0.1):
                if record.error() is None:
                    row = record.key().decode(), *record.value().decode().split()
                    row = (marker, marker) if (marker := MARKERS.get(record.key())) else row
                    self._by_output[record.topic()].written.append(row)
            for job in self.working:
                if job.process.poll() is not None:
                    job.fail(f"it ended with status {job.process.returncode} {when}")
            return [job for job in self.working if set(self.sent) - {row[1] for row in job.written}]

        with suppress(AssertionError):
            block_until(lambda: not behind())
        for job in behind():
            job.fail(f"it did not write {sorted(set(self.sent) - {row[1] for row in job.written})} {when}")

    @property
    def working(self) -> list[Job]:
        return [job for job in self.jobs.values() if not job.failure]

    def restart_jobs(self) -> None:
        for job in self.working:
            job.process.terminate()
        for job in self.working:
            try:
                job.process.wait(WAIT_SECONDS)
            except subprocess.TimeoutExpired:
                job.fail("it did not stop")
            else:
                job.written_before_restart = len(job.written)
                job.start()


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    with deployed() as kafka, ExitStack() as stack:
        made = Run(kafka, tmp_path_factory.mktemp("programs"), stack)
        made.send_transactions()
        for job in made.working:
            job.start()
            stack.callback(job.kill)
        made.wait_for_output("at first")
        with made.sending():
            kafka.restart_gateway(kill=True)
        made.wait_for_output("after the gateway's restart")
        with made.sending():
            kafka.kill_leader(made.source)
        made.wait_for_output("after the broker's death")
        made.restart_jobs()
        made.send(RECORDS_PER_STEP)
        made.wait_for_output("after its own restart")
    return made


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda each: each.name)
def test_a_program_does_its_job_through_faults(run: Run, program: Program):
    if not program.is_built:
        pytest.skip(f"NOT TESTED: {BUILT / program.kit} could not be built")
    job = run.jobs[program]
    if job.failure:
        pytest.fail(job.failure, pytrace=False)
    times = Counter(row[1] for row in job.written)
    others = {*[ABORTED] * program.reads_aborted, *[*MARKERS.values()] * program.reads_markers}
    assert times.keys() == {*run.sent, *others}
    assert max(times[value] for value in run.sent) <= (1 if program.guarantee == "exactly-once" else 4), (
        "once for each fault"
    )
    resumed = {row[1] for row in job.written[job.written_before_restart :]}
    assert resumed.isdisjoint(run.sent[:RECORDS_PER_STEP]), "it went on from the group's offsets"
    by_key = defaultdict(list)
    for key, value, *count in job.written:
        by_key[key].append((value, *map(int, count)))
    for number in range(KEYS):
        rows, values = by_key[f"k{number}"], run.sent[number::KEYS]
        assert list(dict.fromkeys(row[0] for row in rows)) == values, f"out of order, with counts: {rows}"
        if program.counts and program.guarantee == "exactly-once":
            assert [count for _, count in rows] == list(range(1, len(values) + 1))
        elif program.counts:
            assert rows[-1][1] >= len(values), "the counts were recovered from their changelog"


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_kafka_go_reads_each_codec_with_the_libraries_that_it_names(gateways, sync_client, topic, codec):
    if not (BUILT / "go/.installed").exists():
        pytest.skip("the programs in Go are not built")
    values, output = [b"%d " % number * 50_000 for number in range(3)], f"{topic}-copy"
    sync_client.admin.create_topic(output, partitions=1)
    write(gateways[0], topic, [{"value": value} for value in values], **{"compression.type": codec})
    with subprocess.Popen((BUILT / "go/kafka-go", gateways[0], topic, topic, output)) as copier:
        try:
            assert [each.value() for each in read(gateways[0], output, len(values))] == values
        finally:
            copier.kill()
