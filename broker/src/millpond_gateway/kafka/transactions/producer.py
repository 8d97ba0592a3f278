"""One transactional producer of Kafka, and its transactions as brokers know them.

A Kafka client uses one producer id and epoch for many transactions. On our brokers, each transaction has its
own epoch, in which sequence numbers start at 0. So a gateway keeps both names, and renumbers the batches.

Only this gateway knows what is open. If it dies, the brokers abort the transaction; the client is told to
start again, and nothing in the transaction takes effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from millpond import TopicPartition
from millpond.errors import (
    Forbidden,
    InvalidRequest,
    MillpondError,
    ProducerFenced,
    TransactionAborted,
    Unauthenticated,
)
from millpond.gateways import TransactionName

SEQUENCES: Final = 1 << 31
"""Sequence numbers wrap to 0 at this value."""
END_SECONDS: Final = 20.0
"""How long ending a transaction may take. Clients retry after that."""


class Code(IntEnum):
    """Kafka's error codes for transactional requests."""

    NONE = 0
    NOT_LEADER_OR_FOLLOWER = 6
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_REQUEST = 42
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    UNKNOWN_PRODUCER_ID = 59
    PRODUCER_FENCED = 90
    TRANSACTION_ABORTABLE = 120


class Refused(Exception):
    """A transactional request is refused with this code."""

    def __init__(self, code: Code) -> None:
        super().__init__(code.name)
        self.code: Final = code


class Identity(NamedTuple):
    """The producer id and epoch that a Kafka client uses."""

    producer_id: int
    epoch: int


class BatchIdentity(NamedTuple):
    """The producer id, epoch and sequence with which a batch is stored."""

    producer_id: int
    epoch: int
    sequence: int


class Delegate(Protocol):
    """The part of `millpond.gateways.TransactionDelegate` that a producer uses."""

    @property
    def name(self) -> TransactionName | None: ...
    def add_topics(self, topics: Iterable[str]) -> None: ...
    async def take(self, *, timeout: float | None = None) -> TransactionName: ...
    async def end(
        self,
        partitions: Mapping[TopicPartition, int | None],
        groups: Iterable[str] = (),
        *,
        commit: bool,
        timeout: float | None = None,
    ) -> None: ...


def code_of(error: MillpondError) -> Code:
    """Return Kafka's error code for a failure of a transaction."""
    if isinstance(error, ProducerFenced):
        return Code.PRODUCER_FENCED
    if isinstance(error, Forbidden | Unauthenticated):
        return Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    if isinstance(error, TransactionAborted):
        return Code.UNKNOWN_PRODUCER_ID  # what clients answer by aborting it, and going on with a new epoch
    return Code.INVALID_REQUEST if isinstance(error, InvalidRequest) else Code.COORDINATOR_NOT_AVAILABLE


class TransactionalProducer:
    """Maps one Kafka producer's transactions to the brokers' own, one transaction at a time."""

    def __init__(self, delegate: Delegate, identity: Identity) -> None:
        """`delegate` has just taken the transactional id."""
        self.identity: Final = identity
        self._delegate = delegate
        self._partitions: dict[TopicPartition, int | None] = {}
        """The partitions of the open transaction, each with the client's sequence number of its first batch.
        """
        self._groups: dict[str, None] = {}
        self._ending = asyncio.Lock()
        self._ended_with: bool | None = None
        """Whether the last transaction was committed, for a client that asks again."""

    @property
    def is_open(self) -> bool:
        """Whether a transaction has begun."""
        return bool(self._partitions or self._groups)

    def check_identity(self, identity: Identity) -> None:
        """Raise Refused unless this is the producer's current identity."""
        mine = self.identity
        if identity.producer_id == mine.producer_id and identity.epoch < mine.epoch:
            raise Refused(Code.PRODUCER_FENCED)
        if identity != mine:  # it may have taken the id at another gateway, later than this one
            raise Refused(Code.UNKNOWN_PRODUCER_ID)

    async def begin(self) -> TransactionName:
        """Return the brokers' name for the open transaction, or for the next one. Raises Refused."""
        if self._ending.locked():
            raise Refused(Code.CONCURRENT_TRANSACTIONS)
        if self._delegate.name is None:  # the one before has ended without an answer
            async with self._ending:
                await self._retake_transactional_id()
        assert self._delegate.name is not None, "it was taken"
        return self._delegate.name

    async def _retake_transactional_id(self) -> None:
        """Take the transactional id again if the delegate has lost its epoch. Raises Refused."""
        if self._delegate.name is None:
            try:
                await self._delegate.take(timeout=END_SECONDS)
            except MillpondError as error:
                raise Refused(code_of(error)) from error

    async def add_partitions(self, partitions: Iterable[TopicPartition]) -> None:
        """Add partitions to the transaction. Raises Refused."""
        await self.begin()
        for partition in partitions:
            self._partitions.setdefault(partition, None)
            self._delegate.add_topics([partition.topic])

    async def add_group(self, group: str) -> None:
        """Add a group to the transaction. Raises Refused."""
        await self.begin()
        self._groups[group] = None

    def name_of(self, partition: TopicPartition, sequence: int) -> BatchIdentity:
        """Translate the client's sequence number into the header of a stored batch. Raises Refused."""
        name = self._delegate.name
        if name is None or partition not in self._partitions or self._ending.locked():
            raise Refused(Code.INVALID_TXN_STATE)
        first = self._partitions[partition]
        if first is None:
            self._partitions[partition] = first = sequence
        return BatchIdentity(name.producer_id, name.epoch, (sequence - first) % SEQUENCES)

    def name_for_offsets(self, group: str) -> TransactionName:
        """Return the brokers' producer id and epoch for committing this group's offsets. Raises Refused."""
        name = self._delegate.name
        if name is None or group not in self._groups or self._ending.locked():
            raise Refused(Code.INVALID_TXN_STATE)
        return name

    async def end(self, *, commit: bool) -> None:
        """Commit or abort the open transaction. Raises Refused."""
        if self._ending.locked():
            raise Refused(Code.CONCURRENT_TRANSACTIONS)
        if not self.is_open:
            if self._ended_with is not commit:
                raise Refused(Code.INVALID_TXN_STATE)
            return
        if self._delegate.name is None:  # only being fenced leaves a transaction open without a name
            raise Refused(Code.PRODUCER_FENCED)
        async with self._ending:
            try:
                await self._delegate.end(self._partitions, self._groups, commit=commit, timeout=END_SECONDS)
            except TransactionAborted as error:  # it took too long, or an administrator has ended it
                self._on_transaction_ended(is_committed=False)
                await self._retake_transactional_id()
                if commit:
                    raise Refused(code_of(error)) from error
            except MillpondError as error:  # if the outcome is unknown, the client asks again
                raise Refused(code_of(error)) from error
            else:
                self._on_transaction_ended(is_committed=commit)

    def _on_transaction_ended(self, *, is_committed: bool) -> None:
        self._ended_with = is_committed
        self._partitions.clear()
        self._groups.clear()
