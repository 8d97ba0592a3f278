"""Scheduled messages with ids, which are replaced, cancelled and repeated; and headers."""

from __future__ import annotations

import time

import pytest

from millpond import embedded
from millpond.embedded import scheduled, sending
from millpond.errors import InvalidRequest, RecordTooLarge

HOUR_MS = 3_600_000


@pytest.fixture
def clock(monkeypatch):
    """The time of schedules in ms, which a test sets. It begins at a full hour."""
    now = [time.time_ns() // 1_000_000 // HOUR_MS * HOUR_MS]
    for module in (scheduled, sending):
        monkeypatch.setattr(module, "_now_ms", lambda: now[0])
    return now


def produced(path):
    with embedded.open(path) as queue:
        return list(queue.consume("all", timeout=0))


def test_an_id_replaces_and_cancels_also_after_a_restart_and_for_other_processes(tmp_path, clock):
    path = tmp_path / "queue"
    with embedded.open(path, partitions=1) as queue, embedded.producer(path) as other:
        assert (queue.cancel("a"), queue.find_scheduled("a"), queue.list_scheduled()) == (False, None, [])
        queue.schedule(b"k", b"old", delay=10, id="a")
        other.schedule(b"k", b"new", delay=20, id="a", headers={"due": b"mine"})
        other.schedule(b"k", b"gone", delay=5, id="b")
        assert [each.id for each in queue.list_scheduled()] == ["b", "a"]
        assert (queue.cancel("b"), queue.cancel("b")) == (True, False)
        found = queue.find_scheduled("a")
        assert (found.value, found.headers) == (b"new", {"due": b"mine"})
    clock[0] += 60_000
    assert [(each.value, dict(each.headers)) for each in produced(path)] == [(b"new", {"due": b"mine"})]


def test_a_schedule_repeats_makes_up_for_missed_runs_once_and_ends_when_cancelled(tmp_path, clock):
    path, start = tmp_path / "queue", clock[0]
    with embedded.open(path, partitions=1) as queue:
        queue.schedule(None, b"tick", cron="@hourly", id="tick", ttl=60)
        clock[0] += HOUR_MS
        queue.schedule(None, b"tock", cron="@hourly", id="tick", ttl=60)
    clock[0] += 5 * HOUR_MS
    with embedded.open(path) as queue:
        assert queue.find_scheduled("tick").at.timestamp() * 1000 == start + 7 * HOUR_MS
        assert queue.cancel("tick")
    clock[0] += 5 * HOUR_MS
    runs = [
        (each.value, *(int(each.headers[f"millpond-{name}"]) - start for name in ("due", "expires")))
        for each in produced(path)
    ]
    assert runs == [(b"tick", HOUR_MS, HOUR_MS + 60_000), (b"tock", 2 * HOUR_MS, 2 * HOUR_MS + 60_000)]


def test_a_schedule_that_is_replaced_while_it_is_produced_does_not_come_back(tmp_path, clock, monkeypatch):
    path, next_run = tmp_path / "queue", scheduled._next_run
    monkeypatch.setattr(scheduled, "SPARE_RECORDS", 0)
    with embedded.open(path, partitions=1) as queue:

        def replace_meanwhile(*given):
            queue.schedule(None, b"once", delay=1, id="tick")
            return next_run(*given)

        monkeypatch.setattr(scheduled, "_next_run", replace_meanwhile)
        queue.schedule(None, b"tick", every=60, id="tick")
        clock[0] += 60_000
        queue._store.intake.take_in()
        clock[0] += 1000
    clock[0] += HOUR_MS
    assert [each.value for each in produced(path)] == [b"tick", b"once"]


def test_headers_are_stored_and_wrong_options_are_refused(tmp_path):
    with embedded.open(tmp_path / "queue", partitions=1) as queue:
        queue.produce(b"k", b"v", headers={"kind": b"mail"})
        with pytest.raises(TypeError, match="headers must map"):
            queue.produce(b"k", b"v", headers={"kind": "mail"})
        with pytest.raises(RecordTooLarge):
            queue.produce(b"k", b"v", headers={"kind": bytes(2 << 20)})
        with pytest.raises(TypeError, match="need an id"):
            queue.schedule(None, b"v", every=60)
        with pytest.raises(InvalidRequest, match="not a cron expression"):
            queue.schedule(None, b"v", cron="often", id="a")
        assert [dict(each.headers) for each in queue.consume("all", timeout=0)] == [{"kind": b"mail"}]
