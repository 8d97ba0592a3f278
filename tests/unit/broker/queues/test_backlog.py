"""What a broker remembers of queues that it does not deliver."""

from __future__ import annotations

from types import SimpleNamespace

from millpond.wire.uptime import DAY_MS, Span, Uptime
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.queues.settings import QueueSettings
from millpond_broker.queues import backlog as queue_backlogs
from millpond_broker.queues.backlog import Backlogs
from millpond_broker.queues.counters import QueueCounters
from tests.unit.broker.core.queues.leasing import Queue


def test_what_retention_takes_from_a_queue_without_workers_is_counted(monkeypatch) -> None:
    """Rule Q12."""
    counters, state = {}, Queue(10).table
    state.advance(2, 10)
    clock = SimpleNamespace(uptime=Uptime())
    clock.uptime.restore([Span(0, 100 * DAY_MS)])
    backlogs = Backlogs(
        SimpleNamespace(image=MetadataImage()), None, SimpleNamespace(counters=counters), clock
    )
    partition = SimpleNamespace(topic_id=b"t", name=SimpleNamespace(partition=0))
    monkeypatch.setattr(backlogs, "_has_waited", lambda _partition, _end, _uptime_ms: True)
    groups = {"gone": QueueSettings(seen_day=1, is_abandoned=True), "here": QueueSettings(seen_day=99)}
    monkeypatch.setattr(backlogs, "groups_of", lambda _topic_id: groups.items())
    monkeypatch.setattr(backlogs, "state", lambda _group, _partition: state)
    monkeypatch.setattr(queue_backlogs, "hidden_offset_counter", lambda _partition: lambda _start, _end: 0)
    assert backlogs.is_needed(partition, 10, is_cut=False)
    assert not counters
    state.follow(QueueSettings(filter="key = a"))
    state.records.take_verdicts(2, [False] * 4 + [True])
    assert [backlogs.is_needed(partition, end, is_cut=False) for end in (6, 7)] == [False, True]
    state.follow(QueueSettings())
    here = groups.pop("here")
    assert backlogs.is_needed(partition, 10, is_cut=False), "it is the topic's only queue"
    groups["here"], ahead = here, Queue(10).table
    ahead.advance(10, 10)
    monkeypatch.setattr(backlogs, "state", lambda group, _partition: ahead if group == "here" else state)
    assert not backlogs.is_needed(partition, 10, is_cut=False)
    assert counters["gone", b"t", 0].cut == 8


def test_nothing_is_kept_of_topics_that_were_deleted() -> None:
    counters = {("g", b"here", 0): QueueCounters(), ("g", b"deleted", 0): QueueCounters()}
    metadata = SimpleNamespace(image=SimpleNamespace(topics={b"here": None}))
    backlogs = Backlogs(metadata, None, SimpleNamespace(counters=counters), None)
    backlogs._deleted_to = {("g", b"here", 0): 5, ("g", b"deleted", 0): 5}
    backlogs._forget_deleted_topics()
    assert list(counters) == [("g", b"here", 0)]
    assert list(backlogs._deleted_to) == [("g", b"here", 0)]
