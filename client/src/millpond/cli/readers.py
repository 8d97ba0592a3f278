"""Measures consumer groups and work queues for commands, and describes those that are failing or behind."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from millpond._core.wording import duration
from millpond.cli.hints import here
from millpond.cli.output import counted, print_table, printable, say
from millpond.errors import MillpondError

if TYPE_CHECKING:
    from millpond.admin.activity import Figures, GroupFigures, QueueFigures
    from millpond.client import Client

MEASURE_SECONDS: Final = 5.0
"""How long lag and backlog may delay a command's other output."""
BEHIND_MAX: Final = 5
"""How many of the groups, and of the queues, that are behind are named."""


async def measure(
    client: Client, *, queues: bool = False, groups: bool = False
) -> tuple[tuple[QueueFigures, ...], tuple[GroupFigures, ...]]:
    """Measure queues and groups. If brokers do not respond, warn and return what is known."""
    try:
        found = await client.admin.measure(
            topics=False, queues=queues, groups=groups, timeout=MEASURE_SECONDS
        )
    except MillpondError as error:
        say(f"millpond: lag and backlog are unavailable: {error}")
        return (), ()
    if not found.complete:
        say("millpond: some partitions could not be measured, so lag and backlog may be too low")
    return found.queues, found.groups


def backlog_of(queue: QueueFigures) -> int:
    """Count a queue's unfinished messages."""
    return queue.ready + queue.leased + queue.waiting


def as_json(figures: Figures | None) -> dict[str, list[dict[str, Any]]]:
    """Return the fields of `cluster status` for the queues and groups that are failing or behind."""
    queues, groups = ((), ()) if figures is None else (figures.queues, figures.groups)
    return {
        "failing_queues": [
            {"topic": it.topic, "group": it.group, **asdict(it.failing)} for it in queues if it.failing
        ],
        "queues_behind": [asdict(queue) for queue in queues if queue.is_behind],
        "queues_with_stuck_keys": [asdict(queue) for queue in queues if queue.has_stuck_keys],
        "groups_behind": [asdict(group) for group in groups if group.is_behind],
    }


def print_failing(queues: Iterable[QueueFigures]) -> None:
    """Print each queue that keeps failing, with its latest error and the remedy."""
    for queue in queues:
        if failing := queue.failing:
            attempts = f"{counted(failing.failed, 'attempt')} in {duration(failing.seconds)}"
            error = failing.error and f": {failing.error}"
            remedy = "redrive" if queue.dead and not queue.waiting else "retry"
            _print_finding(
                f"queue {queue.group} on {queue.topic} keeps failing, {attempts}{error}",
                f"fix the cause, then: millpond queue {remedy} {queue.topic} --group {queue.group}",
            )


def print_behind(figures: Figures) -> None:
    """Print the queues and groups that are furthest behind."""
    queues = sorted((it for it in figures.queues if it.is_behind), key=lambda it: -it.oldest_seconds)
    for queue in queues[:BEHIND_MAX]:
        backlog = f"{counted(backlog_of(queue), 'message')} and {duration(queue.oldest_seconds)}"
        state = "is paused" if queue.paused else f"has {counted(queue.workers, 'worker')}"
        _print_finding(
            f"queue {queue.group} on {queue.topic} is {backlog} behind, and {state}",
            f"see: millpond queue describe {queue.topic}",
        )
    stuck = sorted((it for it in figures.queues if it.has_stuck_keys), key=lambda it: -it.oldest_seconds)
    for queue in stuck[:BEHIND_MAX]:
        _print_finding(
            f"queue {queue.group} on {queue.topic} has {counted(queue.blocked_keys, 'blocked key')},"
            f" and its oldest message has waited for {duration(queue.oldest_seconds)}",
            f"see: millpond queue keys {queue.topic} --group {queue.group}",
        )
    groups = sorted((it for it in figures.groups if it.is_behind), key=lambda it: -(it.lag_seconds or 0))
    for group in groups[:BEHIND_MAX]:
        lag = f"{counted(group.lag_records or 0, 'record')} and {duration(group.lag_seconds or 0)}"
        _print_finding(
            f"group {group.group} is {lag} behind, and has {counted(group.members, 'member')}",
            f"see: millpond group describe {shlex.quote(group.group)}",
        )
    for noun, count in ("queue", len(queues)), ("group", len(groups)):
        if count > BEHIND_MAX:
            _print_finding(f"{counted(count, noun)} are behind in all", f"see: millpond {noun} list")


def print_readers(topic: str, queues: Iterable[QueueFigures], groups: Iterable[GroupFigures]) -> None:
    """Print the consumer groups and queues that read a topic. A group's lag covers all its topics."""
    rows: list[tuple[object, ...]] = [
        (it.group, "group", it.lag_records, it.lag_seconds, it.members) for it in groups if topic in it.topics
    ]
    rows += [
        (it.group, "queue", backlog_of(it), it.oldest_seconds, it.workers)
        for it in queues
        if it.topic == topic
    ]
    if rows:
        print()
        print_table(("READER", "KIND", "LAG", "LAG-SECONDS", "MEMBERS"), rows)


def _print_finding(text: str, advice: str) -> None:
    print(f"\n{printable(text)}\n    {printable(advice)}{here('{b}')}")
