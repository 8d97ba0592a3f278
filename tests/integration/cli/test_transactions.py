"""`millpond transaction` against a real broker, and `millpond check`."""

from __future__ import annotations

import json

import pytest

from millpond.errors import TransactionAborted
from millpond.testing import LocalCluster
from tests.integration.cli.conftest import Cli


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
