"""The state machine of transactions, which decides each request (rules H2, 20 and 22).

A transaction is decided by one event, `Ended`, and by nothing else. Its producer knows which partitions it
has written to, and names them when it commits. A *participant* (a partition, group or queue) that has had a
transaction open for a long time asks the coordinator. The transaction is aborted if it is unknown or
superseded, if it has timed out, or if its consumer's session has ended. So a producer that dies leaves
nothing behind that has to be tracked.

A *delegated* producer is a client of gateways, and may use another gateway for each request. So the
coordinator stores its identity, and what it has added to its open transaction (rule 26).

The coordinator's log may have lost its end, with producer epochs that were already given out. So a producer
that claims an id from an earlier coordinator's time gets a new producer id, and not the next epoch. And after
an election in doubt or a power loss, no transaction begins under a producer id and epoch that the log has
(rule H9).

If the log has lost the event by which a producer took its id, that producer gets ProducerFenced: it looks
exactly like one that was replaced.

`transactions.coordinator` hosts the machine. An effect is either a `state.Decision`, which the participants
must be told, or the `Transaction` that a fenced producer may have left open.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final

from millpond.wire.errors import Forbidden, InvalidRequest, MillpondError, ProducerFenced, TransactionAborted
from millpond.wire.partitioner import partition_for
from millpond_broker.core.cluster.internal_topics import GROUPS, TRANSACTIONS
from millpond_broker.core.coordination import Decision, Event
from millpond_broker.core.leadership import Leadership
from millpond_broker.core.transactions import events as e
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions import state as s
from millpond_broker.core.transactions.log import EPOCHS_OF_ID, Transaction, successor_id
from millpond_broker.core.transactions.state import Holder, TransactionsState

EPOCH_MAX: Final = (1 << 15) - 2
"""The highest producer epoch. A batch header has 16 bits for it, and the epoch after the last transaction
must fit, too.
"""
NAME_CHARACTERS_MAX: Final = 249
TIMEOUT_MS_MIN: Final = 1000
TIMEOUT_MS_MAX: Final = 15 * 60_000
"""The longest transaction timeout. A transaction may block all readers of its partitions for this long."""
PARTITIONS_MAX: Final = 20_000
"""The maximum number of partitions in one transaction, which must fit in one batch of the coordinator's log.
"""
GROUPS_MAX: Final = 1000
IDS_MAX: Final = 10_000
"""The approximate limit of transactional ids on one coordinator. There are sixteen coordinators."""

_FORGOTTEN: Final = "its transactional id had not been used for so long that the cluster forgot it"
_NOT_DELEGATED: Final = "only the gateway at which it began knows its partitions"
_MAYBE_LOST: Final = "its coordinator may have lost records about it"
PARTITION_MAYBE_LOST: Final = "one of its partitions may have lost records meanwhile"

LeadershipOf = Callable[[bytes, int], Leadership | None]
"""Describes a partition's leadership, by topic id and number. Returns None if the partition is gone."""


class TransactionMachine:
    """The state machine for the transactional ids of one partition of `__transactions`."""

    codec = e.CODEC

    def __init__(
        self,
        batch_bytes_max: int = 4 << 20,
        leadership: Callable[[], Leadership] = Leadership,
        leadership_of: LeadershipOf = lambda _topic_id, _number: None,
    ) -> None:
        """`batch_bytes_max` and `leadership` are those of the coordinator's own partition. The events of one
        request must fit into one batch. `leadership_of` is asked about the partitions of delegated
        transactions.
        """
        self.state = TransactionsState()
        self._leadership = leadership
        self._leadership_of = leadership_of
        self._outcome_bytes_max = batch_bytes_max // 2  # the rest is for the request's other events

    def apply(self, event: Event) -> None:
        self.state.apply(event)

    def snapshot(self) -> Iterator[Event]:
        return self.state.snapshot()

    def decide(self, request: Any, now_ms: int) -> Decision:
        try:
            return self._handlers[type(request)](self, request, now_ms)
        except MillpondError as error:
            return Decision(reply=error)

    def _is_inherited(self, holder: Holder) -> bool:
        """Whether the holder got its id from an earlier coordinator, which may have given out epochs that the
        log lacks.
        """
        return holder.taken_in_epoch < self._leadership().epoch

    def _predates_loss(self, holder: Holder) -> bool:
        """Whether the log may have lost its end since the holder got its producer id.

        If so, the lost events may have aborted the holder's transaction, or the transaction in the log may
        not be the one that the producer means.
        """
        return holder.taken_in_epoch < self._leadership().loss_epoch

    def _is_in_doubt(self, holder: Holder) -> bool:
        """As `_predates_loss`, but only an election in doubt counts, and not a power loss alone.

        A delegated producer's transaction fails only in this narrower case, since some Kafka clients cannot
        go on after a refused commit (rule 26).
        """
        return holder.taken_in_epoch < self._leadership().recovering_epoch

    # --- producers ------------------------------------------------------------------------------------

    def _claim_id(self, request: r.Take, now_ms: int) -> Decision:
        """Give a transactional id to a producer, and fence the previous holder (rules 22 and H9)."""
        _check_take(request)
        holder = self.state.holders.get(request.name)
        name = request.name
        events: list[Event] = []
        transaction = Transaction(request.new_producer_id, 0)
        if holder is not None:
            _check_owner(name, holder, request.principal)
            if request.is_again and request.instance != holder.instance:
                raise _fenced_error(name, holder)
            if not self._is_inherited(holder):
                transaction = _next_transaction(holder.transaction, request.new_producer_id)
        elif len(self.state.holders) >= IDS_MAX:
            events += self._make_room(request.principal)
        taken = e.Taken(
            name,
            request.instance,
            *transaction,
            request.timeout_ms,
            request.principal,
            request.client_id,
            request.address,
            now_ms,
            self._leadership().epoch,
        )
        effects = [] if holder is None else [holder.transaction]
        return Decision([*events, taken], transaction, effects)

    def _make_room(self, principal: str) -> Iterator[Event]:
        """Make room for a new transactional id at a coordinator that has `IDS_MAX` or more.

        If the principal has half of `IDS_MAX` idle ids, yield the event that evicts the least recently used
        one. Otherwise the new id is allowed, up to twice `IDS_MAX` in all. Raises InvalidRequest beyond that.
        """
        busy = {decision.name for decision in self.state.untold.values()}
        own = [
            (holder.at_ms, name)
            for name, holder in self.state.holders.items()
            if holder.principal == principal and name not in busy and not holder.contents.is_open
        ]
        if len(own) >= IDS_MAX // 2:
            yield e.Forgotten((min(own)[1],))
        elif len(self.state.holders) >= 2 * IDS_MAX:
            raise InvalidRequest(reason="there are too many transactional ids")

    def _end_transaction(self, request: r.End, now_ms: int) -> Decision:
        """Commit or abort the transaction of a producer that is not delegated (rule 20)."""
        _check_size(request.written, request.groups)
        holder = self.state.holders.get(request.name)
        if holder is None:
            raise TransactionAborted(transactional_id=request.name, reason=_FORGOTTEN)
        if (repeated := self._answer_if_ended(holder, request)) is not None:
            return repeated
        is_holder = holder.instance == request.instance and holder.delegated is None
        if not is_holder:
            raise _fenced_error(request.name, holder)
        if holder.transaction != request.transaction:
            if self._is_inherited(holder) and not _precedes(request.transaction, holder.transaction):
                # The log has lost this transaction. Nobody else has the id, so the producer is not fenced,
                # and may claim it again.
                raise TransactionAborted(transactional_id=request.name, reason=_MAYBE_LOST)
            raise _fenced_error(request.name, holder)
        refusal = request.refusal if request.is_committed else ""
        if self._predates_loss(holder):
            # An abort gets the error too, since the error makes the producer claim its id again.
            refusal = _MAYBE_LOST
        decision = s.Decision(
            request.name,
            request.transaction,
            request.is_committed and not refusal,
            s.merge_parts(request.written),
            request.groups,
            request.metadata_version,
            refusal,
        )
        following = _next_transaction(holder.transaction, request.new_producer_id)
        events = [*_told_events(request.told), *s.decision_events(decision, following, now_ms)]
        return Decision(events, _aborted_error(decision) if refusal else following, [decision])

    def _answer_if_ended(self, holder: Holder, request: r.End) -> Decision | None:
        """Answer a repeated or late request for a transaction that has already ended. Else return None."""
        is_holder = holder.instance == request.instance and holder.delegated is None
        last = holder.last
        if last is not None and last.transaction == request.transaction:
            if last.is_committed and not request.is_committed:
                raise InvalidRequest(reason=f"this transaction of {request.name!r} was committed")
            if last.is_committed != request.is_committed or (last.reason and is_holder):
                raise _aborted_error(last)
            return Decision(reply=holder.transaction if is_holder else None)
        if (known := self.state.untold.get(request.transaction)) is not None and known.name == request.name:
            if known.is_committed == request.is_committed:
                return Decision()  # the response was lost, and another producer has the id now
            raise _aborted_error(known)
        return None

    # --- delegated producers ----------------------------------------------------------------------------

    def _delegate(self, request: r.Delegate, now_ms: int) -> Decision:
        """Give a transactional id to a delegated producer, and abort what the previous one left open
        (rule 26).
        """
        holder = self.state.holders.get(request.name)
        name = request.name
        replaced = "" if request.before is None else _instance_of(request.before)
        if replaced and holder and holder.delegated and holder.delegated.replaced == replaced:
            _check_owner(name, holder, request.principal)
            return Decision(reply=_identity_of(holder))  # the first answer was lost
        take = r.Take(
            name,
            replaced,
            request.timeout_ms,
            request.new_producer_id,
            bool(replaced),
            request.principal,
            request.client_id,
            request.address,
        )
        claim = self._claim_id(take, now_ms)
        *events, taken = claim.events
        assert isinstance(taken, e.Taken), "a claim ends with this event"
        identity = first = Transaction(taken.producer_id, taken.epoch)
        before = None if holder is None else _identity_of(holder)
        if before is not None and before.producer_id == first.producer_id:
            identity = Transaction(before.producer_id, before.epoch + 1)
        effects = claim.effects
        if holder is not None and holder.contents.is_open:
            effects = [aborted := _decision_of(name, holder, is_committed=False)]
            events += s.decision_events(aborted, first, now_ms)
        events.append(taken._replace(instance=_instance_of(identity)))
        return Decision([*events, e.Delegated(name, *identity, first.epoch, replaced)], identity, effects)

    def _holder_with(self, name: str, identity: Transaction, principal: str) -> Holder:
        """Return the holder of an id, if it has this identity. Raises Forbidden and ProducerFenced."""
        holder = self.state.holders.get(name)
        if holder is None:
            raise ProducerFenced(producer_id=-1, epoch=-1, transactional_id=name)
        _check_owner(name, holder, principal)
        if holder.instance == _instance_of(identity):
            return holder
        error = _fenced_error(name, holder)
        if _have_same_coordinator(identity.producer_id, error.producer_id):
            # The transactional id may have had the client's producer id before a fail-over (rule H9). If the
            # error named another producer id, gateways would tell the client that it is unknown, and not that
            # it is fenced.
            raise ProducerFenced(producer_id=identity.producer_id, epoch=error.epoch, transactional_id=name)
        raise error

    def _add(self, request: r.Add, now_ms: int) -> Decision:
        """Add partitions and groups to a delegated producer's transaction, or check that it has them
        (rule 26).
        """
        name = request.name
        holder = self._holder_with(name, request.identity, request.principal)
        if (delegated := holder.delegated) is None:
            # A gateway of an earlier release has claimed the id, and kept the transaction in its memory.
            raise TransactionAborted(transactional_id=name, reason=_NOT_DELEGATED)
        if _has_unreported_abort(holder):
            raise _fenced_error(name, holder)
        known = holder.contents
        parts = _missing_parts(request.parts, known.parts)
        groups = tuple(group for group in dict.fromkeys(request.groups) if group not in known.groups)
        if parts or groups:
            if request.is_check:
                raise InvalidRequest(
                    reason=f"a partition or group was not added to the transaction of {name!r}"
                )
            whole = _decision_of(name, holder, is_committed=False)._replace(
                written=s.merge_parts(known.parts + parts), groups=known.groups + groups
            )
            _check_size(whole.written, whole.groups)
            # The outcome must fit into a batch, or the transaction could be neither committed nor aborted.
            if _stored_bytes(whole) > self._outcome_bytes_max:
                limit = self._outcome_bytes_max
                raise InvalidRequest(reason=f"a transaction's groups and topics may take up to {limit} bytes")
        events: list[Event] = []
        transaction = holder.transaction
        is_beginning = not known.is_open and bool(parts or groups)
        if is_beginning and self._predates_loss(holder):  # a lost transaction may have had this id and epoch
            transaction = Transaction(request.new_producer_id, 0)
            # After an election in doubt, this may be the rest of a lost transaction. So the holder keeps its
            # old leader epoch, and with it the doubt, until it aborts.
            in_epoch = holder.taken_in_epoch if self._is_in_doubt(holder) else self._leadership().epoch
            events += _renewal_events(name, holder, transaction, in_epoch, now_ms)
        added = s.Contents(parts, groups, request.metadata_version, now_ms, self._reliances(parts, groups))
        events += s.added_events(name, added)
        return Decision(events, r.Current(transaction, _first_epoch(delegated, transaction.producer_id)))

    def _reliances(self, parts: Sequence[s.Part], groups: Sequence[str]) -> tuple[s.Reliance, ...]:
        """Return the partitions that will store these parts and the offsets of these groups."""
        places = [(part.topic_id, number) for part in parts for number in part.partitions]
        places += [
            (GROUPS.topic_id.hex(), partition_for(group.encode(), GROUPS.partitions)) for group in groups
        ]
        found = []
        for topic_id, number in places:
            leadership = self._leadership_of(bytes.fromhex(topic_id), number)
            if leadership is not None:
                found.append(s.Reliance(topic_id, number, leadership.epoch))
        return tuple(found)

    def _may_lack_a_part(self, contents: s.Contents) -> bool:
        """Whether a partition of the transaction has had an election in doubt since it was added (rule
        26).
        """
        for topic_id, number, leader_epoch in contents.relies_on:
            leadership = self._leadership_of(bytes.fromhex(topic_id), number)
            if leadership is not None and leader_epoch < leadership.recovering_epoch:
                return True
        return False

    def _finish(self, request: r.Finish, now_ms: int) -> Decision:
        """Commit or abort a delegated producer's transaction (rule 26)."""
        name = request.name
        holder = self._holder_with(name, request.identity, request.principal)
        delegated = holder.delegated
        last = holder.last
        if delegated is None:
            if request.is_committed:
                raise TransactionAborted(transactional_id=name, reason=_NOT_DELEGATED)
            return self._abort(r.Abort(name, request.new_producer_id), now_ms)
        if self._is_in_doubt(holder):
            if request.is_committed and holder.contents.is_open:
                raise TransactionAborted(transactional_id=name, reason=_MAYBE_LOST)
            if request.is_committed:  # it repeats the last commit, or means a transaction that was lost
                raise InvalidRequest(reason=f"the outcome for {name!r} is unknown: {_MAYBE_LOST}")
        elif _has_unreported_abort(holder):
            if request.is_committed:
                raise _fenced_error(name, holder)
            # The producer aborts too. That ends an empty transaction below, which stores that the producer
            # has given up the aborted one.
        elif not holder.contents.is_open:
            has_ended_one = holder.transaction != (delegated.producer_id, delegated.first_epoch)
            if not has_ended_one or last is None or last.is_committed != request.is_committed:
                raise InvalidRequest(reason=f"{name!r} has no open transaction")
            return Decision(reply=last.transaction)  # the first answer was lost
        if request.is_committed and self._may_lack_a_part(holder.contents):
            raise TransactionAborted(transactional_id=name, reason=PARTITION_MAYBE_LOST)
        decision = _decision_of(name, holder, is_committed=request.is_committed)
        following = _next_of(holder, request.new_producer_id)
        events = [*_told_events(request.told), *s.decision_events(decision, following, now_ms)]
        if self._predates_loss(holder):
            # After a power loss the producer id stays: late retries of this transaction must be recognised.
            if self._is_in_doubt(holder):
                following = Transaction(request.new_producer_id, 0)
            events += _renewal_events(name, holder, following, self._leadership().epoch, now_ms)
        return Decision(events, decision.transaction, [decision])

    # --- participants with an open transaction ----------------------------------------------------------

    def _inquire(self, request: r.Inquire, now_ms: int) -> Decision:
        """Answer participants that ask about open transactions, and abort those that have timed out or are
        abandoned (rule 22).
        """
        events: list[Event] = []
        ended: dict[Transaction, s.Decision] = {}
        outcomes = []
        room = self._outcome_bytes_max
        for inquiry, new_producer_id in zip(request.inquiries, request.new_producer_ids, strict=True):
            transaction = inquiry.transaction
            name = self.state.names.get(transaction.producer_id)
            if transaction in ended:
                outcomes.append(r.Outcome.ABORTED)
            elif (decision := self.state.untold.get(transaction)) is not None:
                outcomes.append(_outcome_for_inquiry(decision, inquiry))
            elif name is None:
                # The event makes the answer wait for a commit. A broker that is no longer the coordinator
                # cannot commit it, and so sends no answer.
                events.append(e.AskedInVain(*transaction))
                outcomes.append(r.Outcome.ABORTED)
            else:
                holder = self.state.holders[name]
                must_end = bool(request.abort_reason) or _is_timed_out_or_abandoned(holder, inquiry)
                if transaction == holder.transaction and not must_end:
                    outcomes.append(r.Outcome.OPEN)
                    continue
                if transaction == holder.transaction:
                    reason = request.abort_reason or _reason(holder, inquiry)
                    decision = _decision_of(name, holder, is_committed=False, reason=reason)
                    room -= _stored_bytes(decision)
                    if ended and room < 0:  # the batch is full: a later inquiry aborts the transaction
                        outcomes.append(r.Outcome.OPEN)
                        continue
                    ended[transaction] = decision
                    events += s.decision_events(decision, _next_of(holder, new_producer_id), now_ms)
                elif transaction > holder.transaction:
                    events.append(e.AskedInVain(*transaction))
                outcomes.append(r.Outcome.ABORTED)
        return Decision(events, tuple(outcomes), list(ended.values()))

    def _list_untold(self, _request: r.ListUnannounced, _now_ms: int) -> Decision:
        return Decision(reply=tuple(self.state.untold.values()))

    def _decide_told(self, request: r.Told, _now_ms: int) -> Decision:
        return Decision(_told_events(request))

    # --- administrators and time ------------------------------------------------------------------------

    def _abort(self, request: r.Abort, now_ms: int) -> Decision:
        holder = self.state.holders.get(request.name)
        if holder is None:
            raise InvalidRequest(reason=f"there is no transactional id {request.name!r}")
        if request.transaction not in (None, holder.transaction):
            return Decision(reply=holder.transaction)  # the transaction has ended, maybe by this same request
        if _has_unreported_abort(holder):  # the producer must learn of the earlier abort, not be fenced
            return Decision(reply=holder.transaction)
        if holder.delegated is not None and not holder.contents.is_open:
            return Decision(reply=holder.transaction)
        decision = _decision_of(
            request.name, holder, is_committed=False, reason="an administrator has aborted it"
        )
        events = s.decision_events(decision, _next_of(holder, request.new_producer_id), now_ms)
        return Decision(list(events), holder.transaction, [decision])

    def _forget_idle_ids(self, request: r.ForgetIdleIds, now_ms: int) -> Decision:
        busy = {decision.name for decision in self.state.untold.values()}
        names = tuple(
            name
            for name, holder in self.state.holders.items()
            if holder.at_ms + request.idle_ms <= now_ms and name not in busy and name not in request.used
        )
        return Decision([e.Forgotten(names)] if names else (), names)

    def _list(self, _request: r.List, _now_ms: int) -> Decision:
        untold: dict[str, int] = {}
        for decision in self.state.untold.values():
            untold[decision.name] = untold.get(decision.name, 0) + 1
        return Decision(
            reply=tuple(
                r.Listed(
                    name,
                    holder.transaction,
                    holder.timeout_ms,
                    holder.principal,
                    holder.client_id,
                    holder.address,
                    holder.at_ms,
                    "" if holder.last is None else "committed" if holder.last.is_committed else "aborted",
                    "" if holder.last is None else holder.last.reason,
                    untold.get(name, 0),
                    _identity_of(holder),
                    holder.contents,
                )
                for name, holder in self.state.holders.items()
            )
        )

    _handlers: ClassVar[Mapping[type, Callable[[TransactionMachine, Any, int], Decision]]] = {
        r.Take: _claim_id,
        r.End: _end_transaction,
        r.Delegate: _delegate,
        r.Add: _add,
        r.Finish: _finish,
        r.Inquire: _inquire,
        r.Told: _decide_told,
        r.ListUnannounced: _list_untold,
        r.Abort: _abort,
        r.ForgetIdleIds: _forget_idle_ids,
        r.List: _list,
    }


def _next_transaction(transaction: Transaction, new_producer_id: int) -> Transaction:
    """Return the producer id and epoch of the next transaction."""
    if transaction.epoch >= EPOCH_MAX:
        return Transaction(new_producer_id, 0)
    return Transaction(transaction.producer_id, transaction.epoch + 1)


def _next_of(holder: Holder, new_producer_id: int) -> Transaction:
    """Return the holder's next transaction.

    When its epochs are used up, a delegated producer gets the successor of its producer id, and not
    `new_producer_id`: partitions must be able to derive the earlier id (rule 26).
    """
    if holder.delegated is not None:
        new_producer_id = successor_id(holder.transaction.producer_id)
    return _next_transaction(holder.transaction, new_producer_id)


def _first_epoch(delegated: e.Delegated, producer_id: int) -> int:
    """Return the epoch since which a delegated producer's sequence numbers run, as seen from `producer_id`.
    It is negative if they began under an earlier producer id.
    """
    if producer_id == delegated.producer_id:
        return delegated.first_epoch
    if producer_id == successor_id(delegated.producer_id):
        return delegated.first_epoch - EPOCHS_OF_ID
    return -EPOCHS_OF_ID


def _renewal_events(
    name: str, holder: Holder, transaction: Transaction, leader_epoch: int, now_ms: int
) -> list[Event]:
    """Return the events after which a delegated producer has this transaction, as if it had taken the id in
    this leader epoch. It keeps its identity.
    """
    assert holder.delegated is not None, "others learn their transaction's name when they take the id"
    renewed = replace(holder, transaction=transaction, at_ms=now_ms, taken_in_epoch=leader_epoch)
    return [s.taken_event(name, renewed), holder.delegated]


def _have_same_coordinator(producer_id: int, other_id: int) -> bool:
    """Whether one transactional id can have had both producer ids, each of which names its coordinator."""
    return producer_id % TRANSACTIONS.partitions == other_id % TRANSACTIONS.partitions


def _precedes(transaction: Transaction, other: Transaction) -> bool:
    """Whether a transaction has the producer id of the other, and an earlier epoch."""
    return transaction.producer_id == other.producer_id and transaction.epoch < other.epoch


def _fenced_error(name: str, holder: Holder) -> ProducerFenced:
    producer_id, epoch = _identity_of(holder) or holder.transaction
    return ProducerFenced(producer_id=producer_id, epoch=epoch, transactional_id=name)


def _aborted_error(decision: s.Decision) -> TransactionAborted:
    reason = decision.reason or "its producer has aborted it"
    return TransactionAborted(transactional_id=decision.name, reason=reason)


def _outcome_for_inquiry(decision: s.Decision, inquiry: r.Inquiry) -> r.Outcome:
    """Answer an inquiry about a transaction that has ended.

    A participant of a committed transaction gets OPEN, because its marker is on the way. Any other inquirer's
    data arrived too late, and count as aborted.
    """
    is_told = any(
        (part.topic_id, part.group) == (inquiry.topic_id, inquiry.group)
        and inquiry.partition in part.partitions
        for part in decision.written
    )
    if not inquiry.topic_id:
        is_told = inquiry.group in decision.groups
    return r.Outcome.OPEN if decision.is_committed and is_told else r.Outcome.ABORTED


def _has_unreported_abort(holder: Holder) -> bool:
    """Whether the cluster has aborted the last transaction, and nobody has claimed the id since.

    No producer knows the next transaction's epoch then, so no transaction is open.
    """
    last = holder.last
    if last is None or not last.reason:
        return False
    return holder.transaction == _next_transaction(last.transaction, holder.transaction.producer_id)


def _is_timed_out_or_abandoned(holder: Holder, inquiry: r.Inquiry) -> bool:
    return _is_abandoned(holder, inquiry) or inquiry.open_ms >= holder.timeout_ms


def _reason(holder: Holder, inquiry: r.Inquiry) -> str:
    """Return why an inquiry aborts a transaction."""
    if _is_abandoned(holder, inquiry):
        return f"its consumer is no longer a member of group {inquiry.group!r}"
    return f"it was not committed within {holder.timeout_ms / 1000:g} s"


def _is_abandoned(holder: Holder, inquiry: r.Inquiry) -> bool:
    """Whether an inquiry shows that the transaction's producer is gone.

    A group's report does not count for a delegated producer: the session of its member may only have ended
    with a gateway (rule 26).
    """
    return inquiry.is_abandoned and not (inquiry.group and holder.delegated is not None)


def _decision_of(name: str, holder: Holder, *, is_committed: bool, reason: str = "") -> s.Decision:
    """Return the outcome of the holder's current transaction, with the participants that the coordinator
    knows.
    """
    parts, groups, metadata_version, *_ = holder.contents
    return s.Decision(name, holder.transaction, is_committed, parts, groups, metadata_version, reason)


def _stored_bytes(decision: s.Decision) -> int:
    """Return about how much room an outcome takes in the coordinator's log."""
    return sum(len(e.CODEC.encode(each)) for each in s.decision_events(decision, decision.transaction, 0))


def _identity_of(holder: Holder) -> Transaction | None:
    delegated = holder.delegated
    return None if delegated is None else Transaction(delegated.producer_id, delegated.epoch)


def _instance_of(identity: Transaction) -> str:
    """Return the `instance` of a delegated producer. Gateways that keep transactions in memory derive the
    same text.
    """
    return f"{identity.producer_id}.{identity.epoch}"


def _missing_parts(wanted: Sequence[s.Part], known: Sequence[s.Part]) -> tuple[s.Part, ...]:
    """Return those of the `wanted` partitions that are not among the `known` ones."""
    has = {part.topic_id: set(part.partitions) for part in known}
    missing = (
        s.Part(topic_id, tuple(number for number in numbers if number not in has.get(topic_id, ())))
        for topic_id, numbers, _ in s.merge_parts(wanted)
    )
    return tuple(part for part in missing if part.partitions)


def _check_owner(name: str, holder: Holder, principal: str) -> None:
    if holder.principal and holder.principal != principal:
        raise Forbidden(principal=principal, operation="use", resource=f"transactional id {name!r}")


def _check_size(parts: Sequence[s.Part], groups: Sequence[str]) -> None:
    if sum(len(part.partitions) for part in parts) > PARTITIONS_MAX:
        raise InvalidRequest(reason=f"a transaction may have up to {PARTITIONS_MAX} partitions")
    if len(groups) > GROUPS_MAX:
        raise InvalidRequest(reason=f"a transaction may have up to {GROUPS_MAX} groups")


def _told_events(told: r.Told) -> Sequence[Event]:
    if not told.transactions:
        return ()
    return [e.Told(*map(tuple, zip(*told.transactions, strict=True)))]


def _check_take(request: r.Take) -> None:
    if not 0 < len(request.name) <= NAME_CHARACTERS_MAX:
        raise InvalidRequest(reason=f"a transactional id must have 1 to {NAME_CHARACTERS_MAX} characters")
    if not TIMEOUT_MS_MIN <= request.timeout_ms <= TIMEOUT_MS_MAX:
        raise InvalidRequest(
            reason=f"the timeout of a transaction must be {TIMEOUT_MS_MIN} to {TIMEOUT_MS_MAX} ms,"
            f" not {request.timeout_ms}"
        )
