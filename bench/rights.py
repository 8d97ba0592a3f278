"""What rights cost on the path of a produced batch: `python -m bench rights`.

The check is compared with what a leader does with the same batch anyway, without gRPC, the event loop and
syncs: so the part that it shows is more than the real one.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.serving import Row, row, values
from millpond.v1 import produce_pb2
from millpond.wire.batch import encode_batch, parse_batch
from millpond.wire.record import TopicPartition
from millpond_broker.access.authorizer import AccessControl
from millpond_broker.access.context import RequestContext
from millpond_broker.access.quotas import LocalResources, Quotas
from millpond_broker.core.access.principal import Principal
from millpond_broker.core.access.rules import Kind, Operation, Rights, Rule
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.image import MetadataImage, TopicImage, frozen
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.rpc.gate import Gate
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.system import SystemClock

ROUNDS = 7
BATCHES = 300
RECORDS = 1000
RULES = 1000
TOPIC_ID = bytes(16)


@dataclass
class Broker:
    """The part of a broker that gates ask."""

    access: AccessControl
    image: MetadataImage

    def metadata(self) -> MetadataImage:
        return self.image


def gate() -> Gate:
    """That of a producer, in a cluster with many rules."""
    others = tuple(Rule(f"user-{n}", Operation.READ, Kind.TOPIC, f"topic-{n}") for n in range(RULES))
    rights = Rights((Rule("producer", Operation.WRITE, Kind.TOPIC, "t"), *others))
    topic = TopicImage(TOPIC_ID, "t", 1, 1, TopicConfig(), (), ())
    image = MetadataImage(topics=frozen({TOPIC_ID: topic}), access=AccessImage(rights=rights))
    clock = SystemClock()
    access = AccessControl(clock, Quotas(clock, LocalResources(tuple, tuple)), is_required=True)
    caller = RequestContext(Principal("producer", "token"), method="ProduceService/Produce")
    return Gate(Broker(access, image), caller)


def rights() -> Iterator[Row]:
    """The check of a message with one batch of 1,000 records of 100 B, and what a leader does with it."""
    data = bytes(encode_batch(values(RECORDS), 1).data)
    request = produce_pb2.ProduceRequest(batches=[produce_pb2.ProduceBatch(topic_id=TOPIC_ID, batch=data)])
    sent, its = request.SerializeToString(), gate()
    checks, batches = list[float](), list[float]()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory:
        log = Log.open(OsFiles(), Path(directory) / "log", TopicPartition("t", 0), LogOptions())
        for _ in range(ROUNDS):
            began = time.process_time()
            for _ in range(BATCHES):
                heard = produce_pb2.ProduceRequest.FromString(sent)
                log.append([parse_batch(heard.batches[0].batch)], 0)
            batches.append((time.process_time() - began) / BATCHES * 1e6)
            began = time.process_time()
            for _ in range(BATCHES * 10):
                its.admit(request)
                its.admit_topic(TOPIC_ID)
            checks.append((time.process_time() - began) / BATCHES / 10 * 1e6)
        log.abandon()
    yield row("the check", "us", checks)
    yield row("a leader's part of the batch", "us", batches)
    parts = [100 * check / batch for check, batch in zip(checks, batches, strict=True)]
    yield row("the check, as a part of that", "%", parts)
