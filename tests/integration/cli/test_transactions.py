"""`millpond transaction` against a real broker, and `millpond check`."""

from __future__ import annotations

import json

import pytest

from millpond.errors import TransactionAborted
from millpond.testing import LocalCluster
from tests.support.cli import Cli


def test_an_open_transaction_is_listed_and_aborted(cli: Cli, cluster: LocalCluster) -> None:
    topic = cli.topic()
    with (
        cluster.sync_client() as client,
        client.producer(transactional_id=topic) as producer,
        producer.transaction() as transaction,
    ):
        producer.send(topic, b"a", partition=0)
        assert f"{topic}-0@0" in cli.text("transaction", "list")
        assert cli.text("transaction", "abort", topic).strip() == f"aborted {topic}"
        with pytest.raises(TransactionAborted, match="administrator"):
            transaction.commit()


def test_a_history_with_an_aborted_read_fails_the_check(cli: Cli) -> None:
    send = {"f": "send", "partition": "t-0", "values": ["a"], "transaction": "x"}
    history = [
        {"f": "transaction", "kind": "invoke", "transaction": "x"},
        send | {"kind": "invoke"},
        send | {"kind": "ok", "offset": 0},
        {"f": "transaction", "kind": "fail", "transaction": "x"},
        {"f": "poll", "partition": "t-0", "records": [[0, "a"]]},
    ]
    lines = [json.dumps(each | {"time": at, "process": "p"}) for at, each in enumerate(history)]
    assert b"G1a" in cli.run("check", "-", stdin="\n".join(lines).encode(), status=1).stdout
    assert b"nothing is wrong" in cli.run("check", "-", stdin="\n".join(lines[:-1]).encode()).stdout


def test_the_lag_of_a_group_names_the_transaction_that_holds_it_up(cli: Cli, cluster: LocalCluster) -> None:
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"a\n")
    cli.run("consume", topic, "--group", topic)
    with cluster.sync_client() as client, client.producer(transactional_id=topic) as producer:
        with producer.transaction():
            producer.send(topic, b"b", partition=0)
            line = f"{topic}-0 is held up at offset 1 by transaction {topic!r}, open for "
            assert line in cli.text("group", "describe", topic)
            held_up = cli.json("group", "describe", topic)[0]["offsets"][0]["held_up"]
            assert held_up.pop("seconds") > 0
            assert held_up == {"offset": 1, "transactional_id": topic}
        assert client.admin.describe_group(topic).offsets[0].held_up is None


@pytest.mark.parametrize("until", [(), ("--until", "end"), ("--until", "100")])
def test_consume_does_not_print_half_of_a_committed_transaction(
    cli: Cli, cluster: LocalCluster, until: tuple[str, ...]
) -> None:
    topic = cli.topic(partitions=2)
    with (
        cluster.sync_client() as client,
        client.producer(transactional_id=f"{topic}-slow", transaction_timeout=300) as slow,
        client.producer(transactional_id=topic) as bank,
    ):
        with slow.transaction():
            slow.send(topic, b"slow", partition=0)
            with bank.transaction():
                bank.send(topic, b"debit", partition=0)
                bank.send(topic, b"credit", partition=1)
            failed = cli.run("consume", topic, *until, "--timeout", "2", status=1)
            assert not failed.stdout
            assert f"open in {topic}-0 at offset 0".encode() in failed.stderr
        assert sorted(cli.text("consume", topic, *until).split()) == ["credit", "debit", "slow"]
