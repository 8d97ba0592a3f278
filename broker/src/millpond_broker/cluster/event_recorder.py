"""Records cluster events as this broker applies them, and logs and counts those that it has decided."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final

from millpond.wire.cluster_events import describe
from millpond_broker.core.cluster.events import Decisions, Event, EventBuffer, decider, events_of
from millpond_broker.core.metadata.image import BrokerState, Change, MetadataImage
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

LINES_MAX: Final = 10
"""An event with more partitions is logged as one summary, and its partitions only at the level `debug`."""
TOPICS_MAX: Final = 20
"""How many topics a summary names."""

_COMMON_ELECTIONS: Final = ("broker_fenced", "broker_stopping", "preferred", "unclean")
"""The counters that start at zero, so that Prometheus sees their first increase."""
_PLANNED_REASONS: Final = ("reassigned", "broker_stopping")
"""Replicas that leave an ISR for these reasons are counted under the label `reason`, which alerts exclude."""


class EventRecorder:
    """Follows the metadata. It must get each image before the replicas do, which forget their requests."""

    def __init__(
        self, metadata: Metadata, broker_id: int, incarnation: bytes, clock: Clock, decisions: Decisions
    ) -> None:
        self.buffer: Final = EventBuffer()
        self.pending: Final[list[Event]] = []
        """The warnings that wait for an index."""
        self._metadata = metadata
        self._broker_id = broker_id
        self._incarnation = incarnation
        self._clock = clock
        self._decisions = decisions
        self._version = metadata.image.version
        self._is_live = False
        """Whether the changes are happening now. After a start, a broker first replays older ones."""
        self._elections = Counter[str](dict.fromkeys(_COMMON_ELECTIONS, 0))
        self._isr_changes = Counter[tuple[str, int | None, str]]()

    def add_warning(self, kind: str, broker: int, addresses: tuple[str, ...]) -> None:
        """Record an event that no command causes, at the next index without other events. Clients have
        already read the earlier indexes, and take all events of one index from one broker.
        """
        self.pending.append(Event(0, self._clock.now_ms(), kind, "", broker, (), True, addresses))

    def follow(self, image: MetadataImage) -> None:
        """Record the changes since the previous image."""
        after_index, self._version = self._version, image.version
        history = image.history
        if image.version == after_index:
            return
        if history is None or history.after_index > after_index:  # a snapshot, or too many changes at once
            after_index = image.version if history is None else history.after_index
        events: list[Event] = []
        for change in history.changes if history else ():
            if change.after.version > after_index and not self._is_live and self._is_first_live(change):
                self._is_live = True
                after_index = change.before.version if change.before.brokers else 0
            if change.after.version > after_index and self._is_live:
                is_decider = decider(change) == self._broker_id
                added = events_of(change, self._clock.now_ms(), self._decisions if is_decider else None)
                events += added
                for each in added if is_decider else ():
                    self._count(each, change.before)
        if self._is_live:
            if not events:
                events = [each._replace(index=image.version) for each in self.pending]
                self.pending.clear()
            self.buffer.add(after_index, image.version, events)
        self._is_live |= self._metadata.has_caught_up
        for each in events:
            if each.decided_here:
                # A broker without peers has no failovers, only restarts.
                is_routine = self._metadata.streams is None and not (each.erased or each.action)
                _log_event(each, logging.DEBUG if is_routine else logging.INFO)

    def _is_first_live(self, change: Change) -> bool:
        """Whether this process caused a change: its own registration, or its claim to be the controller."""
        own = change.after.brokers.get(self._broker_id)
        is_registered = own is not None and own.incarnation == self._incarnation
        return is_registered or 0 < change.after.controller_epoch == self._metadata.log.term

    def _count(self, each: Event, before: MetadataImage) -> None:
        if each.kind == "leader_elected":
            self._elections[each.reason or "clean"] += len(each.partitions)
        elif each.kind == "isr_shrunk":
            self._isr_changes[each.kind, each.broker, _planned_reason(each, before)] += len(each.partitions)
        elif each.kind == "isr_expanded":
            self._isr_changes[each.kind, each.broker, ""] += len(each.partitions)

    def gauges(self) -> Iterator[Gauge]:
        """Yield the counters of the elections and ISR changes that this broker has decided."""
        for reason, count in self._elections.items():
            yield "leader_elections_total", {"reason": reason}, count
        for replica in self._metadata.image.brokers:
            labels = {"replica": str(replica)}
            yield "isr_shrinks_total", labels, self._isr_changes["isr_shrunk", replica, ""]
            for reason in _PLANNED_REASONS:
                planned = self._isr_changes["isr_shrunk", replica, reason]
                yield "isr_shrinks_total", labels | {"reason": reason}, planned
            yield "isr_expansions_total", labels, self._isr_changes["isr_expanded", replica, ""]


def _planned_reason(shrink: Event, before: MetadataImage) -> str:
    """Return the one of _PLANNED_REASONS for which a replica left an ISR, or an empty string."""
    broker = before.brokers.get(shrink.broker or 0)
    if broker is not None and broker.state is BrokerState.STOPPING:
        return "broker_stopping"  # where it is the last in sync, it leaves only when it is fenced
    return shrink.reason if shrink.reason in _PLANNED_REASONS else ""


def _log_event(each: Event, level: int) -> None:
    kind, reason, broker, partitions = each.kind, each.reason, each.broker, each.partitions
    fields = {"index": each.index, "reason": reason, "broker": broker}
    is_summarized = len(partitions) > LINES_MAX
    if is_summarized or not partitions:
        summary: dict[str, object] = {}
        if partitions:
            topics = Counter(change.topic for change in partitions)
            summary = {"partitions": len(partitions), "topics": dict(islice(topics.items(), TOPICS_MAX))}
        message = describe(
            kind,
            reason,
            broker,
            partitions,
            len(partitions),
            addresses=each.addresses,
            subject=each.erased or each.action,
        )
        event(_log, level, kind, message=message, **fields, **summary)
    level = logging.DEBUG if is_summarized else level
    for change in partitions if _log.isEnabledFor(level) else ():
        message = describe(kind, reason, broker, [change], 1)
        event(_log, level, kind, message=message, **fields, **change._asdict())
