"""Which records `millpond consume` prints: with priorities, between two times, and after deletions."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime

import millpond.sync
from tests.support.cli import Cli
from tests.support.expiring import expire_all


def with_priorities(cli: Cli) -> str:
    """Return a topic with the records a, b and c, in the order of their timestamps. Only b is urgent."""
    topic = cli.topic()
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        now = round(1000 * datetime.now(UTC).timestamp())
        producer.send(topic, b"a", timestamp=now - 3000)
        producer.send(topic, b"b", timestamp=now - 2000, priority="high")
        producer.send(topic, b"c", timestamp=now - 1000)
    return topic


def test_a_group_prints_each_record_of_each_priority_once(cli: Cli) -> None:
    topic = with_priorities(cli)
    printed = [cli.text("consume", topic, "--group", topic, "--max-records", "1") for _ in range(4)]
    assert sorted(printed) == ["", "a\n", "b\n", "c\n"]


def test_the_last_records_are_those_of_all_priorities(cli: Cli) -> None:
    topic = with_priorities(cli)
    assert cli.text("consume", topic, "--last", "2") == "b\nc\n"
    assert cli.text("consume", topic, "--last", "2", "--partition", "0") == "a\nc\n"


def test_a_reset_to_an_end_covers_the_priorities_and_one_to_an_offset_does_not(cli: Cli) -> None:
    topic = with_priorities(cli)
    consume = ("consume", topic, "--group", topic)
    reset = ("group", "reset-offsets", topic, "--topic", topic, "--to")
    cli.run(*consume)
    rows = cli.json(*reset, "beginning")
    moves = {(row["topic"], row["old_offset"], row["offset"]) for row in rows}
    assert moves == {(topic, 2, 0), (f"{topic}.high", 1, 0)}
    assert sorted(cli.text(*consume).split()) == ["a", "b", "c"]
    cli.run(*reset, "0")
    assert cli.text(*consume) == "a\nc\n"


def test_two_times_select_the_records_stamped_between_them_in_any_order(cli: Cli) -> None:
    topic = cli.topic(retention_ms=-1)
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        for day in (1, 3, 5, 2, 1, 4, 3):
            producer.send(topic, b"%d" % day, timestamp=datetime(2024, 3, day, tzinfo=UTC))
    times = ("--from", "2024-03-02T00:00:00Z", "--until", "2024-03-04T00:00:00Z")
    assert cli.text("consume", topic, *times).split() == ["3", "2", "3"]


def test_a_group_stops_at_expired_records_until_it_is_told_to_skip_them(cli: Cli) -> None:
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"read\nunread\n")
    reset, lenient = (("consume", topic, "--group", f"{topic} {name}") for name in ("reset", "lenient"))
    for consume in reset, lenient:
        cli.run(*consume, "--max-records", "1")
    expire_all(cli.bootstrap, topic)
    cli.run("produce", topic, stdin=b"later\n")

    assert cli.run(*lenient, "--on-gap", "warn").stdout == b"later\n"
    refusal = cli.refusal(*reset)
    assert cli.refusal(*reset) == refusal
    cli.run(*shlex.split(refusal.rpartition("run: millpond ")[2]))
    assert cli.text(*reset) == "later\n"


def test_a_group_continues_after_a_trim_unless_it_is_told_to_fail(cli: Cli) -> None:
    topic = cli.topic()
    consume = ("consume", topic, "--group", topic)
    cli.run("produce", topic, stdin=b"read\ntrimmed\nkept\n")
    cli.run(*consume, "--max-records", "1")
    with millpond.sync.connect(cli.bootstrap) as client:
        client.admin.trim_topic(topic, before=2)
    assert cli.run(*consume, "--on-gap", "raise", status=1).stdout == b""
    done = cli.run(*consume)
    assert done.stdout == b"kept\n"
    assert topic.encode() in done.stderr
