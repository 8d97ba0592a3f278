"""An embedded queue flows behind messages that wait."""

from __future__ import annotations

from pathlib import Path

import pytest

from millpond import embedded
from millpond.embedded import work
from millpond.wire import turns
from tests.support.small_bounds import SMALL_BOUNDS
from tests.unit.sdk.embedded.taking import taken


@pytest.mark.parametrize("fair", [None, "key"])
def test_more_retries_than_can_be_open_hold_up_nothing_and_outlast_the_process(
    tmp_path: Path, monkeypatch, fair: str | None
) -> None:
    for each in SMALL_BOUNDS:
        monkeypatch.setattr(*each)
    with embedded.open(tmp_path / "jobs", partitions=1) as queue:
        queue.produce_many([(b"%d" % (number % 3), b"failing") for number in range(100)])
        with queue.worker("g", concurrency=20, fair=fair) as worker:
            for outcome in [taken(worker, 1)[0].nack(3600) for _ in range(100)]:
                outcome.result()
            queue.produce(b"0", b"healthy")
            (message,) = taken(worker, 1)
            message.ack().result()
            assert message.value == b"healthy"
            queue.backup(tmp_path / "copy")
    now_ms = work._now_ms
    monkeypatch.setattr(work, "_now_ms", lambda: now_ms() + 7_200_000)
    for name in ("jobs", "copy"):
        again = []
        with embedded.open(tmp_path / name) as queue, queue.worker("g", concurrency=20, fair=fair) as worker:
            for _ in range(100):
                with taken(worker, 1)[0] as message:
                    again.append((message.offset, message.attempt))
        assert sorted(again) == [(offset, 2) for offset in range(100)]


def test_an_overdue_priority_has_a_turn_whatever_its_weight(directory: Path, monkeypatch) -> None:
    monkeypatch.setattr(turns, "STARVATION_SECONDS", 0.0)
    with embedded.open(directory, partitions=1) as queue:
        for priority in ("high", "low"):
            queue.produce_many([(None, priority.encode())] * 100, priority=priority)
        with queue.worker("g", priorities={"high": 1e6, "low": 1}) as worker:
            assert b"low" in [taken(worker, 1)[0].value for _ in range(50)]
