"""Metrics of consumer groups on a cluster whose leaders and coordinators are on different brokers."""

from __future__ import annotations

import time
import urllib.request
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from millpond.testing import LocalCluster
from tests.support.awake import awake
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs


SEEN_SECONDS_MAX = 60.0
"""Looks are 5 seconds apart, longer on a busy machine."""


def group_series(cluster: LocalCluster, group: str) -> dict[tuple[str, ...], float]:
    """Values by name without its prefix, and partition where there is one."""
    found: dict[tuple[str, ...], float] = {}
    for broker in range(3):
        with urllib.request.urlopen(f"http://{cluster.http_address(broker)}/metrics", timeout=10) as answer:
            text = answer.read().decode()
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                if sample.labels.get("group") == group:
                    name = sample.name.removeprefix("millpond_group_")
                    partition = sample.labels.get("partition")
                    key = (name,) if partition is None else (name, partition)
                    assert key not in found, "a group is exported by its coordinator alone"
                    found[key] = sample.value
    return found


def series_when(cluster: LocalCluster, group: str, **expected: Any) -> dict[tuple[str, ...], float]:
    """The group's series, once those of these names have these values, by partition if it is a list."""
    deadline = awake() + SEEN_SECONDS_MAX
    while True:
        found = group_series(cluster, group)
        for name, value in expected.items():
            wanted = {(name, str(number)): each for number, each in enumerate(value)}
            if {key: each for key, each in found.items() if key[0] == name} != wanted:
                break
        else:
            return found
        assert awake() < deadline, found
        time.sleep(0.2)


def test_lag_is_exact_at_every_leader_and_goes_with_the_group() -> None:
    with LocalCluster(brokers=3) as cluster, cluster.sync_client() as client:
        client.admin.create_topic("orders", partitions=3)
        with client.producer() as producer:
            for number in range(30):
                producer.send("orders", b"%d" % number, partition=number % 3)
        with client.consumer("orders", group="billing", commit="manual") as consumer:
            next(consumer)
            consumer.commit({("orders", 0): 10, ("orders", 1): 4})
            found = series_when(cluster, "billing", lag_records=[0, 6, 10])
            assert found["lag_seconds", "0"] == 0
            assert found["lag_seconds", "1"] > 0
            assert (found["members",], found["members_stuck",]) == (1, 0)
            assert found["reassignments_total",] >= 1
            assert found["partitions_moved_total",] == 3
            assert found["revocations_timed_out_total",] == 0
        client.admin.trim_topic("orders", before=7, partition=2)
        found = series_when(cluster, "billing", lag_records=[0, 6, 3])
        described = client.admin.describe_group("billing").offsets
        assert [offset.lag_records for offset in described] == [0, 6, 3]
        client.admin.delete_group("billing")
        assert group_series(cluster, "billing") == {}


def test_a_lag_that_lacks_a_partition_is_marked_as_incomplete() -> None:
    with LocalCluster(brokers=3) as cluster, cluster.sync_client() as client:
        client.admin.create_topic("clicks", partitions=3, replicas=1)
        with client.producer() as producer:
            for number in range(30):
                producer.send("clicks", b"click", partition=number % 3)
        with client.consumer("clicks", group="counting", commit="manual") as consumer:
            next(consumer)
            consumer.commit({("clicks", 0): 0})

        def lag() -> list[tuple[int | None, bool, bool]]:
            figures = client.admin.measure()
            return [(each.lag_records, each.complete, figures.complete) for each in figures.groups]

        block_until(lambda: lag() == [(30, True, True)])
        cluster.kill(2)
        block_until(lambda: lag() == [(20, False, False)])
