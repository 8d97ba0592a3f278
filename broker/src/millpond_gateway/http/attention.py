"""Decides from the cluster's figures what needs an operator's attention, and words it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final, Literal

import msgspec

from millpond.admin import ClusterStatus
from millpond.admin.activity import Figures, GroupFigures, QueueFigures, TopicFigures
from millpond.tasks import app_of_queue

LATE_SECONDS: Final = 60.0
"""How long a group may be behind, a scheduled message overdue, or a message without a worker."""
SLOW_SECONDS: Final = 300.0
"""How long a message may wait in a queue that has workers."""

Severity = Literal["critical", "warning"]
Kind = Literal[
    "no_controller",
    "broker_down",
    "broker_trouble",
    "partitions_offline",
    "dead_letters",
    "no_workers",
    "queue_full",
    "group_stuck",
    "queue_paused",
    "queue_slow",
    "group_lagging",
    "schedule_late",
    "not_measured",
    "under_replicated",
]
"""In the order in which findings of one severity are listed."""


class Finding(msgspec.Struct):
    """Something that needs attention. `cause` says more, and may be empty. The last four say where it is."""

    kind: Kind
    severity: Severity
    text: str
    cause: str
    count: int
    topic: str | None = None
    group: str | None = None
    app: str | None = None
    broker: int | None = None


def findings(status: ClusterStatus, figures: Figures) -> Iterator[Finding]:
    """Yield all that needs attention, in no order."""
    yield from _of_brokers(status, figures)
    for topic in figures.topics:
        yield from _of_topic(topic)
    for queue in figures.queues:
        yield from _of_queue(queue, is_complete=figures.complete)
    for group in figures.groups:
        yield from _of_group(group)
    if not figures.complete:
        cause = "A broker does not answer in time, or runs an earlier version."
        yield Finding("not_measured", "warning", "Some figures are missing.", cause, 1)


def _of_brokers(status: ClusterStatus, figures: Figures) -> Iterator[Finding]:
    if not status.current:
        cause = "A majority of the voters must run, and reach each other."
        yield Finding("no_controller", "critical", "No controller answers.", cause, 1)
    for broker in status.brokers:
        why = status.silent.get(broker.id) or status.not_ready.get(broker.id, "")
        held = figures.brokers[broker.id].replicas if broker.id in figures.brokers else 0
        if (why or broker.state != "running") and (broker.voter or held or broker.state == "running"):
            what = "does not answer" if broker.id in status.silent else "does not serve clients"
            yield Finding("broker_down", "critical", f"Broker {broker.id} {what}.", why, 1, broker=broker.id)
        for each in status.troubles.get(broker.id, ()):
            text = f"Broker {broker.id} reports a problem: {each.kind.replace('_', ' ')}."
            yield Finding("broker_trouble", "critical", text, each.text, each.partitions, broker=broker.id)


def _of_topic(topic: TopicFigures) -> Iterator[Finding]:
    finding, name = partial(Finding, topic=topic.name), topic.name
    if count := topic.offline:
        text = f"Topic {name} has {_counted(count, 'partition')} without a leader."
        yield finding("partitions_offline", "critical", text, "No replica with all records runs.", count)
    if count := topic.under_replicated:
        text = f"Topic {name} has {_counted(count, 'partition')} with replicas out of sync."
        yield finding("under_replicated", "warning", text, "A broker is away, or is catching up.", count)
    if count := topic.set_aside:
        text = f"Topic {name} refuses {_counted(count, 'scheduled message')}."
        yield finding("schedule_late", "warning", text, "Each one is listed with the reason.", count)
    elif topic.late_seconds >= LATE_SECONDS:
        cause = f"The first has been due for {_duration(topic.late_seconds)}."
        yield finding("schedule_late", "warning", f"Scheduled messages for {name} are late.", cause, 1)


def _of_queue(queue: QueueFigures, *, is_complete: bool) -> Iterator[Finding]:
    app = app_of_queue(queue.topic)
    finding = partial(Finding, topic=queue.topic, group=queue.group, app=app)
    name = f"Queue {queue.topic}" if queue.group == queue.topic else f"Queue {queue.group} on {queue.topic}"
    backlog = queue.ready + queue.waiting
    age = f"The oldest message has waited for {_duration(queue.oldest_seconds)}." if backlog else ""
    reason = queue.reason.partition("\n")[0]
    cause = reason and f"The most frequent failure so far: {reason}"
    if count := queue.dead:
        yield finding(
            "dead_letters", "critical", f"{name} has {_counted(count, 'dead letter')}.", cause, count
        )
    if queue.full:
        text = f"{name} delivers no new messages, because too many are with workers."
        yield finding("queue_full", "critical", text, cause, queue.waiting)
    if queue.paused:
        yield finding("queue_paused", "warning", f"{name} is paused.", age, backlog)
    elif not (queue.workers or queue.leased):  # callers over HTTP hold messages without being workers
        if backlog or (queue.dead and is_complete):
            severity: Severity = "critical" if backlog and queue.oldest_seconds >= LATE_SECONDS else "warning"
            text = f"{name} has no worker" + (f" for {_counted(backlog, 'message')}." if backlog else ".")
            yield finding("no_workers", severity, text, age, backlog)
    elif queue.ready > queue.waiting and queue.oldest_seconds >= SLOW_SECONDS:
        yield finding(
            "queue_slow", "warning", f"{name} is {_counted(backlog, 'message')} behind.", age, backlog
        )


def _of_group(group: GroupFigures) -> Iterator[Finding]:
    finding, records = partial(Finding, group=group.group), group.lag_records or 0
    if count := group.stuck:
        text = f"Group {group.group} has {_counted(count, 'stuck member')}."
        yield finding("group_stuck", "critical", text, "It commits nothing, although its lag grows.", count)
    elif records and (seconds := group.lag_seconds or 0) >= LATE_SECONDS:
        text = f"Group {group.group} is {_counted(records, 'record')} and {_duration(seconds)} behind."
        yield finding(
            "group_lagging", "warning", text, "" if group.members else "It has no members.", records
        )


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _duration(seconds: float) -> str:
    for unit, length in (("day", 86_400), ("hour", 3600), ("minute", 60)):
        if seconds >= 2 * length:
            return _counted(int(seconds // length), unit)
    return _counted(int(seconds), "second")
