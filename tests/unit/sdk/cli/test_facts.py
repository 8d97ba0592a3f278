"""Numbers that commands make of what they were told: the cluster's state, percentiles, tables, tallies."""

from __future__ import annotations

import asyncio
import uuid
from dataclasses import replace

import pytest

from millpond.admin import BrokerDescription, PartitionDescription, TopicDescription
from millpond.cli.columns import Columns, Format
from millpond.cli.commands.bench import latencies_of
from millpond.cli.commands.cluster import status_of
from millpond.cli.output import counted, print_table
from millpond.cli.records import Parsed
from millpond.cli.sending import BadInput, SendCounts, Sender
from millpond.wire.errors import InvalidRecord, PartialDelivery

BROKER = BrokerDescription(
    id=1, address="b1:7070", rack="", state="running", controller=True, epoch=1, version="1"
)
PARTITION = PartitionDescription(
    partition=0, leader=1, leader_epoch=3, replicas=(1, 2, 3), isr=(1, 2, 3), elr=()
)


def topic(*partitions: PartitionDescription) -> TopicDescription:
    return TopicDescription(
        name="t", id=uuid.UUID(int=1), replicas=3, min_insync=2, config={}, partitions=partitions
    )


def test_the_state_of_a_cluster_counts_what_is_not_as_it_should_be() -> None:
    topics = [
        topic(PARTITION, replace(PARTITION, isr=(1, 2))),
        topic(replace(PARTITION, isr=(1,)), replace(PARTITION, leader=None, isr=())),
    ]
    assert status_of(
        [replace(BROKER, voter=True), replace(BROKER, id=2, controller=False, state="fenced")], topics
    ) == {
        "controller": 1,
        "brokers": 2,
        "brokers_running": 1,
        "voters": 1,
        "voters_running": 1,
        "topics": 2,
        "partitions": 4,
        "without_leader": 1,
        "under_replicated": 3,
        "under_min_insync": 2,
        "not_preferred": 0,
    }


def test_a_cluster_without_a_controller_says_so() -> None:
    assert status_of([replace(BROKER, controller=False)], [])["controller"] is None


def test_percentiles_are_latencies_that_were_measured() -> None:
    found = latencies_of([n * 1_000_000 for n in range(1000, 0, -1)])
    assert found == {"p50_ms": 501, "p90_ms": 901, "p99_ms": 991, "p99.9_ms": 1000, "max_ms": 1000}
    assert set(latencies_of([5_000_000]).values()) == {5.0}


def test_a_table_is_aligned_with_numbers_to_the_right(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(
        ("NAME", "N", "SET", "UP"),
        [("a", 5, (1, 2), True), ("long", 1000, (), False), ("x", None, (3,), True)],
    )
    assert capsys.readouterr().out == (
        "NAME     N  SET  UP\na        5  1,2  yes\nlong  1000  -    no\nx        -  3    yes\n"
    )


def test_a_table_without_rows_is_its_head(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(("NAME", "N"), [])
    assert capsys.readouterr().out == "NAME  N\n"


def test_counts_use_the_singular_for_one() -> None:
    assert [counted(n, "record") for n in (0, 1, 2000)] == ["0 records", "1 record", "2,000 records"]


def test_counts_of_sends_without_acks_claim_no_acknowledgement() -> None:
    tally = SendCounts("none", sent=5)
    assert tally.told() == "5 records sent; --acks none does not wait for acknowledgements"
    assert tally.as_dict("t")["acknowledged"] is None
    assert SendCounts("all", sent=5, acknowledged=1).told() == "1 record acknowledged"


def test_a_line_is_a_value_or_a_key_and_a_value() -> None:
    assert Format(json=False, key=b"k").parse(b"a:b") == Parsed(b"k", b"a:b", (), None)
    form = Format(json=False, separator=b":", headers=(("h", b"1"),))
    assert form.parse(b"a:b:c") == Parsed(b"a", b"b:c", (("h", b"1"),), None)
    assert form.parse(b":") == Parsed(b"", b"", (("h", b"1"),), None)
    with pytest.raises(ValueError, match="has no separator ':'"):
        form.parse(b"ab")


def test_headers_of_the_command_line_come_after_those_of_the_object() -> None:
    form = Format(json=True, headers=(("h", b"2"),))
    assert form.parse(b'{"value": "v", "headers": {"h": "1"}}').headers == (("h", b"1"), ("h", b"2"))


def test_columns_that_no_record_needs_are_left_out() -> None:
    bare = Parsed(None, b"v", (), None)
    assert Columns.of([bare, bare]) == Columns([b"v", b"v"], None, None, None)
    some = Columns.of([bare, Parsed(b"k", None, (("h", b"1"),), 7)])
    assert (some.keys, some.values, some.headers) == ([None, b"k"], [b"v", None], [(), (("h", b"1"),)])
    assert some.timestamps is not None
    assert some.timestamps[1] == 7
    assert some.timestamps[0] > 1_700_000_000_000


def test_a_record_is_as_large_as_its_value_key_and_headers_together() -> None:
    columns = Columns.of([Parsed(None, b"1234", (), None), Parsed(b"k", b"12", (("h", b"1"),), None)], [5, 6])
    assert [columns.first_over(limit) for limit in (3, 4, 5)] == [0, 1, None]
    assert columns.until(1) == Columns([b"1234"], [None], [()], None, [5])


class Producer:
    """Refuses the records at these indexes, and takes the others."""

    def __init__(self, *refused):
        self.failed = {index: InvalidRecord(reason=f"{index} is wrong") for index in refused}

    async def send_many(self, *_arguments, **_options):
        raise PartialDelivery(result=None, failed=self.failed)


@pytest.mark.parametrize(
    ("refused", "said"),
    [
        ([2], "line 13 was refused: 2 is wrong"),
        ([2, 3], "line 13 (and 1 more) was refused: 2 is wrong"),
    ],
)
async def test_a_record_that_the_broker_refuses_is_named_by_its_line(refused, said):
    tally = SendCounts("all")
    async with asyncio.TaskGroup() as tasks:
        sender = Sender(Producer(*refused), "t", tasks, tally, place="line {}".format)
        await sender.send(Columns([b"v"] * 5, None, None, None, range(11, 16)))
        with pytest.raises(BadInput) as raised:
            await sender.finish()
    assert raised.value.message == f"{said}; everything else up to line 15 was sent: resume after it"
    assert tally.acknowledged == 5 - len(refused)
