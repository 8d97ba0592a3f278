"""`millpond bench` measures against a real broker, and leaves nothing behind."""

from __future__ import annotations

import json
import signal

import pytest

from millpond.cli import main
from millpond.cli.load import SteadyLoad
from tests.support.cli import DEADLINE_SECONDS, Cli

COMMON = [
    "bench",
    "records",
    "size",
    "batch_bytes",
    "partitions",
    "replicas",
    "min_insync",
    "seconds",
    "records_per_second",
    "mb_per_second",
]


@pytest.mark.parametrize("what", ["produce", "consume", "latency"])
def test_bench_measures_on_a_topic_of_its_own_and_deletes_it(cli: Cli, what: str) -> None:
    (result,) = cli.json("bench", what, "--records", "200", "--size", "50")
    assert list(result)[: len(COMMON)] == COMMON
    assert (result["bench"], result["records"], result["size"]) == (what, 200, 50)
    assert result["records_per_second"] > 0
    if what == "latency":
        assert list(result)[len(COMMON) :] == ["p50_ms", "p90_ms", "p99_ms", "p99.9_ms", "max_ms"]
        assert 0 < result["p50_ms"] <= result["p99_ms"] <= result["max_ms"]
    assert "bench-" not in cli.text("topic", "ls")


def test_a_topic_that_is_named_is_used_and_stays(cli: Cli) -> None:
    topic = cli.topic()
    cli.run("bench", "produce", "--records", "100", "--topic", topic)
    (result,) = cli.json("bench", "consume", "--topic", topic)
    assert (result["records"], result["partitions"]) == (100, 1)
    assert len(cli.run("consume", topic).stdout.removesuffix(b"\n")) >= 100 * 100


def test_bench_prints_a_readable_table(cli: Cli) -> None:
    text = cli.text("bench", "latency", "--records", "10")
    assert "p99 ms:" in text
    assert "records per second:" in text


def test_values_that_are_too_large_are_refused_by_size(cli: Cli) -> None:
    line = cli.refusal("bench", "produce", "--size", "2000000", "--records", "3")
    assert line.startswith("millpond: 2000000 bytes are more than the 1048576 allowed")


def test_more_replicas_than_brokers_are_refused(cli: Cli) -> None:
    assert "--replicas" in cli.refusal("bench", "produce", "--replicas", "2")


def test_ctrl_c_leaves_no_topic_behind(cli: Cli) -> None:
    with cli.start("bench", "latency", "--records", "10000000") as process:
        while "bench-" not in cli.text("topic", "ls"):
            assert process.poll() is None
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=DEADLINE_SECONDS) == (b"", b"")
    assert process.returncode == 130
    assert "bench-" not in cli.text("topic", "ls")


@pytest.mark.proofs
def test_a_load_is_judged(cli: Cli) -> None:
    """A busy machine keeps up no rate for certain, so the load that passes is a single message."""
    load = ("bench", "load", "--seconds", "1")
    (result,) = cli.json(*load, "--rate", "1", "--p99-ms", "60000")
    assert (result["records"], result["verdict"]) == (1, "passed")
    done = cli.run(*load, "--rate", "200", "--p99-ms", "0.001", "-o", "json", status=1)
    result = json.loads(done.stdout)
    assert result["records"] == 200
    assert "p99 is" in result["verdict"]
    assert "not handled" not in result["verdict"]
    assert "bench-" not in cli.text("topic", "ls")


@pytest.mark.parametrize("keys", [0, 7])
def test_a_load_has_as_many_keys_as_asked(keys: int, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    handle, handled = SteadyLoad._handle, set()

    async def noting(self, message) -> None:
        handled.add(message.key)
        await handle(self, message)

    monkeypatch.setattr(SteadyLoad, "_handle", noting)
    main(["bench", "load", "--seconds", "1", "--rate", "20", "--keys", str(keys), "-b", cli.bootstrap])
    assert None in handled, "the warm-up has no keys"
    assert len(handled) == keys + 1
