"""Commands that delete check first, and the commands that they suggest remove what they have left."""

from __future__ import annotations

import shlex

import millpond.sync
from tests.support.cli import Cli


def mixed_topic(cli: Cli, scheduled: int) -> str:
    """A queue with a dead letter, a ready message in two priorities, and scheduled messages."""
    topic = cli.topic()
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        producer.send(topic, b"bad", priority="high")
        with client.worker(topic, group="mailers", stop="end") as worker:
            worker.run(lambda message: message.reject("no address"))
        for priority in ("normal", "high"):
            producer.send(topic, b"ready", priority=priority)
        for _ in range(scheduled):
            producer.schedule(topic, b"later", delay=3600, priority="low")
    return topic


def follow_advice(cli: Cli, *words: str) -> list[str]:
    """Run a command and then those that it suggests. Return what it said it had left."""
    lines = cli.run(*words).stderr.decode().splitlines()
    for line in lines:
        if command := line.partition(": millpond ")[2]:
            cli.run(*shlex.split(command))
    return [line.removeprefix("millpond: ").partition(";")[0] for line in lines]


def test_trim_covers_priorities_and_names_dead_letters_and_scheduled_messages(cli: Cli) -> None:
    topic = mixed_topic(cli, scheduled=101)
    trim = ("topic", "trim", topic, "--before")
    assert b".high" not in cli.run(*trim, "-1d").stderr, "no record there is that old"
    for narrower in (["-1d"], ["0"], ["end", "--dry-run"]):
        follow_advice(cli, *trim, *narrower)  # deletes nothing
    assert (
        follow_advice(cli, *trim, "end", "--partition", "0")[0]
        == "deleted 1 unfinished message of queue 'mailers'"
    )
    assert follow_advice(cli, *trim, "end") == [
        "deleted 1 unfinished message of queue 'mailers'",
        f"not trimmed: 1 dead letter in {topic}.high.dlq",
        "not trimmed: 101 scheduled messages",
    ]
    assert follow_advice(cli, *trim, "end") == []
    assert follow_advice(cli, *trim, "-1d") == [], "trimmed topics cause no warning about incomplete reads"


def test_purge_names_unmatched_dead_and_scheduled_messages(cli: Cli) -> None:
    topic = mixed_topic(cli, scheduled=1)
    assert b"ready" not in cli.run("queue", "purge", topic, "--dry-run").stderr
    assert follow_advice(cli, "queue", "purge", topic, "--limit", "1") == [
        "not purged: 1 ready message",
        "not purged: 1 dead message",
        "not purged: 1 scheduled message",
    ]
    assert follow_advice(cli, "queue", "purge", topic) == [
        "not purged: 1 scheduled message",
        "purged messages stay in the topic",
    ]


def test_delete_names_what_goes_with_the_topic_and_what_stays(cli: Cli) -> None:
    topic = mixed_topic(cli, scheduled=0)
    cli.run("topic", "create", f"{topic}.dlq")
    done = cli.run("topic", "delete", topic)
    assert done.stdout.decode().split()[2::3] == [topic, f"{topic}.high", f"{topic}.high.dlq"]
    assert f"not deleted: {topic}.dlq" in done.stderr.decode()


def test_a_rejected_trim_deletes_nothing(cli: Cli) -> None:
    topic = cli.topic(partitions=2)
    cli.run("produce", topic, "--partition", "0", stdin=b"kept\n")
    assert f"{topic}-1 has no offset 1" in cli.refusal("topic", "trim", topic, "--before", "1")
    assert cli.text("consume", topic) == "kept\n"
    assert b"is in the future" in cli.run("topic", "trim", topic, "--before", "2200-01-01").stderr
    assert cli.text("consume", topic) == ""


def test_queue_commands_say_what_they_do_not_cover(cli: Cli) -> None:
    topic = mixed_topic(cli, scheduled=0)
    with (
        millpond.sync.connect(cli.bootstrap) as client,
        client.worker(topic, group="mailers", retries=2) as worker,
    ):
        assert worker.poll(timeout=30)
        altered = cli.run("queue", "alter", topic, "--retries", "0s", "--ttl", "1h")
    assert b" 0s " in altered.stdout
    assert b"1 connected worker" in altered.stderr
    replay = ("queue", "replay", topic, "--since")
    notes = cli.run(*replay, "-1d").stderr
    assert b"ttl of 3,600 s" in notes
    assert b"keeps its 1 dead letter" in notes
    assert "in the future" in cli.refusal(*replay, "2200-01-01", status=2)
    assert f"part of the queue {topic};" in cli.refusal("queue", "retry", f"{topic}.high")
    assert f"queue describe {topic}" in cli.run("group", "describe", "mailers").stderr.decode()


def test_apply_asks_before_it_shortens_the_retention_of_a_prioritys_dead_letters(cli: Cli, tmp_path) -> None:
    topic = mixed_topic(cli, scheduled=0)
    file = tmp_path / "cluster.yaml"
    file.write_text(f"topics:\n  {topic}:\n    dead_letters:\n      retention_ms: 1d\n")
    done = cli.run("apply", str(file), status=1)
    assert f"retention_ms of {topic}.high.dlq" in (done.stdout + done.stderr).decode()


def test_counts_and_advice_keep_the_selectors(cli: Cli) -> None:
    topic, acme = cli.topic(), "a c'me"
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        client.admin.alter_queue(topic, "g", order="key", retries=[3600])
        for key in (acme, "beta", "beta"):
            producer.send(topic, b"dead", key=key.encode())
        producer.send(topic, b"waits", key=b"beta")
        with client.worker(topic, group="g", stop="end") as worker:
            worker.run(lambda it: it.reject(it.key.decode()) if it.value == b"dead" else it.nack())
        (own,) = cli.json("queue", "describe", topic, "--key", acme)
        assert (own["dead"], own["reasons"], own["oldest_seconds"], own["order"]) == (1, {acme: 1}, 0, "key")
        assert cli.json("queue", "describe", topic, "--key", "beta")[0]["oldest_seconds"] > 0
        assert "ORDER" in cli.run("queue", "describe", topic).stdout.decode().splitlines()[0]
        assert b"--state waiting" in cli.run("queue", "peek", topic, "--key", "beta").stderr
        for selectors in (["--key", acme, "--dry-run"], ["--reason", "beta", "--since", "-1h"]):
            (line,) = follow_advice(cli, "queue", "purge", topic, *selectors)
            assert line.split()[2:4] == ["1" if acme in selectors else "2", "dead"]
        left = client.admin.describe_queue(topic, "g")
        assert (left.waiting, left.dead) == (1, 0)
