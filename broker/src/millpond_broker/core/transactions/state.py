"""Transactional ids and their transactions, as their coordinator knows them.

Only `TransactionsState.apply` changes the state (rule H2). `name` is always the transactional id.
`core.transactions.machine` owns the state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Any, ClassVar, NamedTuple

from millpond_broker.core.coordination import Event
from millpond_broker.core.transactions import events as e
from millpond_broker.core.transactions.log import Transaction


class Part(NamedTuple):
    """The partitions of one topic that take part in a transaction."""

    topic_id: str
    partitions: tuple[int, ...]
    group: str = ""
    """If set, the transaction settles messages of this group's queue. Otherwise it has written records."""


def merge_parts(parts: Iterable[Part]) -> tuple[Part, ...]:
    """Merge parts into one for each topic and group.

    Transactions are stored this way, because a broker of feature level 6 or less keeps only the last of
    several such parts.
    """
    found: dict[tuple[str, str], dict[int, None]] = {}
    for part in parts:
        found.setdefault((part.topic_id, part.group), {}).update(dict.fromkeys(part.partitions))
    return tuple(Part(topic_id, tuple(numbers), group) for (topic_id, group), numbers in found.items())


class Decision(NamedTuple):
    """The outcome of a transaction, and the participants to notify."""

    name: str
    transaction: Transaction
    is_committed: bool
    written: tuple[Part, ...]
    groups: tuple[str, ...]
    metadata_version: int
    """See `events.Ended`, also for `reason`."""
    reason: str


class Reliance(NamedTuple):
    """A partition that stores a part of a transaction, and its leader epoch when it was added to the
    transaction.
    """

    topic_id: str
    partition: int
    leader_epoch: int


class Contents(NamedTuple):
    """The partitions and groups that a delegated producer has added to its open transaction."""

    parts: tuple[Part, ...] = ()
    groups: tuple[str, ...] = ()
    metadata_version: int = 0
    began_ms: int = 0
    relies_on: tuple[Reliance, ...] = ()
    """The partitions whose losses would affect the transaction."""

    @property
    def is_open(self) -> bool:
        """Whether the transaction has begun."""
        return bool(self.parts or self.groups)


@dataclass(slots=True)
class Holder:
    """The producer that holds a transactional id, and its current transaction."""

    instance: str
    """The random value by which the producer is recognized."""
    transaction: Transaction
    """The transaction that is open, or comes next."""
    timeout_ms: int
    principal: str
    client_id: str
    address: str
    at_ms: int
    """When the id was last used."""
    last: Decision | None = None
    """The latest transaction that has ended, kept to answer repeated requests."""
    delegated: e.Delegated | None = None
    """The producer's identity, if it is a gateway's client (rule 26)."""
    contents: Contents = field(default_factory=Contents)
    """Empty unless `delegated` is set."""
    taken_in_epoch: int = 0
    """The leader epoch of the coordinator that gave the id to this producer (rule H9)."""


class TransactionsState:
    """All transactional ids of one coordinator."""

    def __init__(self) -> None:
        self.holders: dict[str, Holder] = {}
        """By transactional id."""
        self.names: dict[int, str] = {}
        """The transactional id that each producer id belongs to now."""
        self.untold: dict[Transaction, Decision] = {}
        """Ended transactions that a participant may still think open."""
        self._written: dict[str, list[Part]] = {}
        """The parts from `Wrote` events whose `Ended` event has yet to be applied, by transactional id."""

    def apply(self, event: Event) -> None:
        """Apply an event to the state."""
        self._handlers[type(event)](self, event)

    def _apply_taken(self, event: e.Taken) -> None:
        known = self.holders.get(event.name)
        self.holders[event.name] = Holder(
            event.instance,
            Transaction(event.producer_id, event.epoch),
            event.timeout_ms,
            event.principal,
            event.client_id,
            event.address,
            event.at_ms,
            None if known is None else known.last,
            taken_in_epoch=event.leader_epoch,
        )
        if known is not None:
            self.names.pop(known.transaction.producer_id, None)
        self.names[event.producer_id] = event.name

    def _apply_delegated(self, event: e.Delegated) -> None:
        self.holders[event.name].delegated = event

    def _apply_added(self, event: e.Added) -> None:
        holder = self.holders[event.name]
        before = holder.contents
        parts = [Part(event.topic_id, event.partitions)] if event.partitions else []
        holder.contents = Contents(
            merge_parts([*before.parts, *parts]),
            before.groups + event.groups,
            max(before.metadata_version, event.metadata_version),
            before.began_ms if before.is_open else event.at_ms,
            before.relies_on,
        )
        holder.at_ms = holder.contents.began_ms

    def _apply_relies(self, event: e.Relies) -> None:
        holder = self.holders[event.name]
        added = map(partial(Reliance, event.topic_id), event.partitions, event.leader_epochs)
        holder.contents = holder.contents._replace(relies_on=(*holder.contents.relies_on, *added))

    def _apply_wrote(self, event: e.Wrote) -> None:
        self._written.setdefault(event.name, []).append(Part(event.topic_id, event.partitions, event.group))

    def _apply_ended(self, event: e.Ended) -> None:
        holder = self.holders[event.name]
        holder.last = decision = Decision(
            event.name,
            Transaction(event.producer_id, event.epoch),
            event.is_committed,
            merge_parts(self._written.pop(event.name, ())),
            event.groups,
            event.metadata_version,
            event.reason,
        )
        self.untold[decision.transaction] = decision
        self.names.pop(holder.transaction.producer_id, None)
        holder.transaction = Transaction(event.next_producer_id, event.next_epoch)
        self.names[event.next_producer_id] = event.name
        holder.at_ms = event.at_ms
        holder.contents = Contents()

    def _apply_told(self, event: e.Told) -> None:
        for transaction in map(Transaction, event.producer_ids, event.epochs):
            decision = self.untold.pop(transaction, None)
            holder = None if decision is None else self.holders.get(decision.name)
            if holder is not None and decision is not None and holder.last is decision:
                holder.last = decision._replace(written=(), groups=())  # all participants know now

    def _apply_forgotten(self, event: e.Forgotten) -> None:
        for name in event.names:
            self.names.pop(self.holders.pop(name).transaction.producer_id, None)

    def _apply_asked_in_vain(self, event: e.AskedInVain) -> None:
        """Leave the state as it is: this event changes nothing."""

    _handlers: ClassVar[Mapping[type, Callable[[TransactionsState, Any], None]]] = {
        e.Taken: _apply_taken,
        e.Delegated: _apply_delegated,
        e.Added: _apply_added,
        e.Relies: _apply_relies,
        e.Wrote: _apply_wrote,
        e.Ended: _apply_ended,
        e.Told: _apply_told,
        e.Forgotten: _apply_forgotten,
        e.AskedInVain: _apply_asked_in_vain,
    }

    def snapshot(self) -> Iterator[Event]:
        """Return events that rebuild this state (rule H7). Mutable parts are copied before returning."""
        holders = [(name, replace(holder)) for name, holder in self.holders.items()]
        return _snapshot_events(holders, self.untold.copy())


def _snapshot_events(
    holders: list[tuple[str, Holder]], untold: dict[Transaction, Decision]
) -> Iterator[Event]:
    by_name: dict[str, list[Decision]] = {}
    for decision in untold.values():
        by_name.setdefault(decision.name, []).append(decision)
    for name, holder in holders:
        yield taken_event(name, holder)
        decisions = by_name.get(name, [])
        if holder.last is not None and holder.last.transaction not in untold:
            decisions.append(holder.last)  # the latest one
        for decision in decisions:
            yield from decision_events(decision, holder.transaction, holder.at_ms)
        if holder.last is not None and holder.last.transaction not in untold:
            transaction = holder.last.transaction
            yield e.Told((transaction.producer_id,), (transaction.epoch,))
        if holder.delegated is not None:
            yield holder.delegated
            yield from added_events(name, holder.contents)


def taken_event(name: str, holder: Holder) -> e.Taken:
    """Return the event that gives a transactional id to this holder, without an open transaction."""
    return e.Taken(
        name,
        holder.instance,
        *holder.transaction,
        holder.timeout_ms,
        holder.principal,
        holder.client_id,
        holder.address,
        holder.at_ms,
        holder.taken_in_epoch,
    )


def added_events(name: str, contents: Contents) -> Iterator[Event]:
    """Yield the events that add these partitions and groups to a transaction."""
    parts, groups, version, at_ms, relies_on = contents
    for part in parts:
        yield e.Added(name, part.topic_id, part.partitions, (), version, at_ms)
    if groups:
        yield e.Added(name, "", (), groups, version, at_ms)
    for topic_id, of_topic in groupby(sorted(relies_on), key=lambda each: each.topic_id):
        _, numbers, leader_epochs = zip(*of_topic, strict=True)
        yield e.Relies(name, topic_id, numbers, leader_epochs)


def decision_events(decision: Decision, following: Transaction, at_ms: int) -> Iterator[Event]:
    """Yield the events that store a transaction's outcome and its participants."""
    for part in decision.written:
        yield e.Wrote(decision.name, *part)
    yield e.Ended(
        decision.name,
        *decision.transaction,
        decision.is_committed,
        *following,
        at_ms,
        decision.metadata_version,
        decision.reason,
        decision.groups,
    )
