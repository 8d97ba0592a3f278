"""`millpond queue` against a real broker."""

from __future__ import annotations

import os
import socket

import millpond.sync
from tests.support.cli import Cli
from tests.support.waiting import block_until

FIELDS = [
    *"topic group ready leased waiting dead expired oldest_seconds".split(),
    *"workers paused reasons members full depth unjudged blocked blocked_keys paused_keys order".split(),
]


def queue_with_a_dead_letter(cli: Cli) -> str:
    """One of two messages is rejected, the other one given back."""
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"good\nbad\n")
    with millpond.sync.connect(cli.bootstrap) as client, client.worker(topic, group="mailers") as worker:
        left = 2
        while left:
            for message in worker.poll(max_messages=left, timeout=30.0):
                left -= 1
                settled = message.reject("no address") if message.value == b"bad" else message.release()
                settled.result()
    while len(cli.json("queue", "peek", topic)) > 1:
        pass  # the dead letter is produced a moment later, and then the message is gone from the topic
    return topic


def test_a_queue_is_described_and_its_dead_letters_are_redriven(cli: Cli) -> None:
    topic = queue_with_a_dead_letter(cli)
    (described,) = cli.json("queue", "describe", topic)
    assert list(described) == FIELDS
    assert (described["group"], described["ready"], described["reasons"]) == ("mailers", 1, {"no address": 1})
    assert "no address" in cli.text("queue", "describe", topic)
    (peeked,) = cli.json("queue", "peek", topic)
    assert (peeked["value"], peeked["state"], peeked["id"]) == ("good", "ready", f"{topic}-0-0")
    shown = cli.text("queue", "peek", topic, "--state", "dead", "--since", "-1h").split()
    assert shown == [
        "ID",
        "STATE",
        "FAILURES",
        "VALUE",
        "REASON",
        f"{topic}-0-1",
        "dead",
        "1",
        "bad",
        "no",
        "address",
    ]
    redrive = ("queue", "redrive", topic, "--reason", "address")
    assert cli.text(*redrive, "--dry-run") == "1 message would be redriven\n"
    assert cli.json(*redrive) == [{"topic": topic, "redriven": 1, "dry_run": False}]
    assert cli.run("queue", "purge", topic).stdout == b"purged 2 messages\n", "the redriven one is ready, too"


def test_the_list_shows_what_workers_brought(cli: Cli) -> None:
    topic = cli.topic()
    with (
        millpond.sync.connect(cli.bootstrap) as client,
        client.worker(topic, group="mailers", order="key", retries=[5, 60]) as worker,
    ):
        worker.poll(timeout=0.1)
        while "5,60" not in (shown := cli.text("queue", "list", topic)):
            pass
        assert f"{socket.gethostname()}-{os.getpid()}" in cli.text("queue", "describe", topic)
    row = shown.splitlines()[1].split()
    assert (row[:3], row[-2:]) == ([topic, "mailers", "0"], ["order=key", "retries=5,60"])


def test_a_backlog_is_listed_retried_and_replayed(cli: Cli) -> None:
    topic = queue_with_a_dead_letter(cli)
    with millpond.sync.connect(cli.bootstrap) as client, client.worker(topic, group="mailers") as worker:
        (message,) = worker.poll(timeout=30.0)
        message.nack(delay=3600).result()
    assert cli.text("queue", "list", topic).splitlines()[1].split()[:3] == [topic, "mailers", "1"]
    assert cli.text("topic", "describe", topic).splitlines()[-1].split()[:3] == ["mailers", "queue", "1"]
    assert cli.text("queue", "retry", topic) == "retried 1 message\n"
    replayed = cli.run("queue", "replay", topic, "--since", "-1h")
    assert b"a redrive would run" in replayed.stderr
    assert replayed.stdout.decode().splitlines() == [
        "1 finished message to replay, including any that were purged or are dead",
        "replayed 1 message",
    ]
    assert len(cli.json("queue", "peek", topic)) == 2


def test_replay_warns_if_it_fills_the_queue(cli: Cli) -> None:
    topic = queue_with_a_dead_letter(cli)
    for depth, is_filled in (("3", False), ("2", True)):
        cli.run("queue", "alter", topic, "--depth", depth)
        previewed = cli.run("queue", "replay", topic, "--since", "-1h", "--dry-run")
        assert (b"QueueFull" in previewed.stderr) == is_filled


def test_settings_are_shown_and_changed(cli: Cli) -> None:
    topic = cli.topic()
    cli.run("queue", "alter", topic, "--group", "a", "--retries", "5,60", "--rate", "2.5", "--no-dead-letter")
    assert cli.text("queue", "pause", topic) == f"paused queue a of {topic}\n"
    (listed,) = cli.json("queue", "list", topic)
    shown = {key: listed[key] for key in ("retries", "rate", "dead_letter", "paused")}
    assert shown == {"retries": [5.0, 60.0], "rate": 2.5, "dead_letter": False, "paused": True}
    (changed,) = cli.json("queue", "alter", topic, "--unset", "dead-letter", "--unset", "rate")
    assert (changed["dead_letter"], changed["rate"]) == (True, None)
    cli.run("queue", "alter", topic, "--group", "b", "--depth", "9")
    assert "--group a or --group b" in cli.refusal("queue", "delete", topic)
    assert "queue list" in cli.refusal("queue", "describe", topic, "--group", "c")


def test_a_webhook_gets_a_secret_which_is_shown_once(cli: Cli) -> None:
    topic = cli.topic()
    alter = ("queue", "alter", topic, "--group", "a", "--webhook")
    (made,) = cli.json(*alter, "https://example.com/dead")
    assert made["webhook_secret"].startswith("whsec_")
    (changed,) = cli.json(*alter, "https://example.com/other")
    assert (changed["webhook"], "webhook_secret" in changed) == ("https://example.com/other", False)
    assert "whsec_" not in cli.text("queue", "list", topic)
    assert "http:// or https://" in cli.refusal(*alter, "http://")


def test_new_queues_have_defaults(cli: Cli) -> None:
    pattern = f"{cli.topic()}*"
    (shown,) = cli.json("queue", "defaults", pattern, "--order", "key", "--ttl", "60")
    assert (shown["pattern"], shown["order"], shown["ttl"]) == (pattern, "key", 60.0)
    assert cli.json("queue", "defaults", pattern, "--remove") == []


def test_trace_says_where_a_message_is(cli: Cli) -> None:
    topic = queue_with_a_dead_letter(cli)
    while (found := cli.json("trace", topic, "0", "1")[0])["queues"][0]["state"] != "dead":
        pass  # it dies a moment later
    assert (found["id"], found["state"], found["value"]) == (f"{topic}-0-1", "replicated", "bad")
    while f"{topic}.dlq-0-0" not in (shown := cli.text("trace", f"{topic}-0-1")):
        pass  # and its dead letter is produced another moment later
    assert "no address" in shown
    assert "no member" not in shown
    assert "PARTITION" in cli.refusal("trace", topic, "zero", "1", status=2)
    assert "topic describe" in cli.refusal("trace", topic, "0", "2")


def test_blocked_and_paused_keys_are_described_and_listed(cli: Cli) -> None:
    topic = cli.topic()
    cli.run("queue", "alter", topic, "--group", "g", "--order", "key", "--on-dead", "pause")
    with millpond.sync.connect(cli.bootstrap) as client:
        with client.producer() as producer:
            for key in (b"dead", b"slow"):
                producer.send(topic, b"", key=key)
        with client.worker(topic, group="g") as worker:
            for _ in range(2):
                (message,) = worker.poll(max_messages=1, timeout=30.0)
                settled = message.reject("no") if message.key == b"dead" else message.release(delay=3600)
                settled.result()
        block_until(lambda: client.admin.describe_queue(topic, "g").blocked_keys == 2)
    (done,) = cli.json("queue", "pause", topic, "--key", "acme", "--key", "beta")
    assert done["keys"] == ["acme", "beta"]

    def listed(*options: str) -> dict[str, str]:
        return {each["key"]: each["waits_for"] for each in cli.json("queue", "keys", topic, *options)}

    assert listed() == {"dead": "operator", "slow": "delay", "acme": "resume", "beta": "resume"}
    assert listed("--paused", "--limit", "1") == {"acme": "resume"}
    (described,) = cli.json("queue", "describe", topic)
    assert (described["blocked_keys"], described["paused_keys"], described["paused"]) == (2, 2, False)
    assert {"operator", "delay"} <= set(cli.text("queue", "describe", topic).split())
    assert "resume" in cli.text("queue", "describe", topic, "--key", "acme").split()
    cli.run("queue", "resume", topic, "--key", "acme", "--key", "dead", status=1)
    assert listed() == {"dead": "operator", "slow": "delay", "beta": "resume"}
    (failed,) = (it["id"] for it in cli.json("queue", "keys", topic) if it["key"] == "dead")
    assert [cli.json("queue", "skip", topic, "--id", failed)[0]["skipped"] for _ in range(2)] == [1, 0]
    assert listed() == {"slow": "delay", "beta": "resume"}
    assert cli.json("queue", "redrive", topic, "--reorder-keys")[0]["redriven"] == 1
