"""The gateway answers as Kafka does: both get the same requests, and every field is compared.

`make kafka` runs this. `KAFKA_SEEDS=n` tries more seeds, which choose the versions and the records.
"""

from __future__ import annotations

import os
import random
import re
from collections.abc import Iterator

import pytest

from millpond.testing import LocalCluster
from tests.integration.kafka.differential import of_groups, of_topics
from tests.integration.kafka.differential.allowed import ALLOWED
from tests.integration.kafka.differential.dialogue import Dialogue, Exchange
from tests.integration.kafka.differential.steps import Steps
from tests.support.gateway import running

pytestmark = pytest.mark.foreign

SEEDS = range(int(os.environ.get("KAFKA_SEEDS", "3")))
SCENARIOS = (
    *(of_topics.cluster, of_topics.topics, of_topics.settings, of_topics.records, of_topics.idempotence),
    *(of_topics.bad_records, of_topics.bad_requests),
    *(of_groups.offsets, of_groups.classic_group, of_groups.consumer_group, of_groups.transactions),
)
ABSENT = "absent"


@pytest.fixture(scope="module")
def gateway(real_kafka: str) -> Iterator[str]:
    """The only gateway of a cluster, as Kafka is the only broker of its own."""
    with LocalCluster() as cluster, running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as made:
        yield made.ready["kafka"]


def differences(theirs: Exchange, ours: Exchange) -> Iterator[str]:
    """The fields that differ. A part that only one answer has is one difference."""
    missing: tuple[str, ...] = ()
    paths = ["closed"] if "closed" in theirs.fields | ours.fields else sorted(theirs.fields | ours.fields)
    for path in paths:
        kafkas, own = theirs.fields.get(path, ABSENT), ours.fields.get(path, ABSENT)
        if kafkas != own and not path.startswith(missing):
            missing += (path,) if "present" in (kafkas, own) else ()
            yield f"{ours.api} v{ours.version} ({ours.what}) {path}: {kafkas!s:.200} != {own!s:.200}"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_the_gateway_answers_as_kafka_does(real_kafka: str, gateway: str, name: str, scenario, seed: int):
    with Dialogue(real_kafka, name) as theirs, Dialogue(gateway, name) as ours:
        for talk in (theirs, ours):
            scenario(Steps(talk, random.Random(seed)))
    pairs = zip(theirs.exchanges, ours.exchanges, strict=True)
    found = [line.replace(name, "NAME") for pair in pairs for line in differences(*pair)]
    faults = [line for line in found if not any(re.search(each.pattern, line) for each in ALLOWED)]
    assert not faults, "\n".join(("Kafka != the gateway", *faults))
