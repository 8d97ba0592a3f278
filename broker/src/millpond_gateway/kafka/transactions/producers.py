"""The transactional producers that one gateway speaks for, by transactional id."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from millpond.errors import InvalidRequest, MillpondError
from millpond.gateways import TransactionDelegate, TransactionName
from millpond_gateway.kafka.transactions.producer import (
    END_SECONDS,
    Code,
    Identity,
    Refused,
    TransactionalProducer,
    code_of,
)

PRODUCERS_MAX: Final = 10_000
"""With more, the one is forgotten that has used its id least lately, and has no transaction open."""
TIMEOUT_MS_MIN: Final = 1000
"""The shortest time that brokers know. Less is taken for this."""
ADOPTED_TIMEOUT_MS: Final = 60_000
"""For a producer that has told another gateway how long its transactions may take: Kafka's default."""
TIMEOUT_MS_MAX: Final = 15 * 60_000
"""Also that of a broker of Kafka."""


class TransactionalProducers:
    """Those of the clients of one credential. `delegate` makes one for an id, a time-out in ms, and the name
    that the producer has got from another gateway, if it has.
    """

    def __init__(self, delegate: Callable[[str, int, TransactionName | None], TransactionDelegate]) -> None:
        self._new_delegate = delegate
        self._producers: dict[str, TransactionalProducer] = {}
        """Those that were used last come last."""
        self._taking: set[str] = set()

    async def take(self, transactional_id: str, timeout_ms: int, before: Identity | None) -> Identity:
        """Take an id from the producer that has it. `before`: what the caller was called until now, if it
        must not take the id from another one. Raises Refused.
        """
        if not transactional_id:
            raise Refused(Code.INVALID_REQUEST)
        if not 0 < timeout_ms <= TIMEOUT_MS_MAX:
            raise Refused(Code.INVALID_TRANSACTION_TIMEOUT)
        if transactional_id in self._taking:
            raise Refused(Code.CONCURRENT_TRANSACTIONS)
        if before is not None:
            await self.adopt(transactional_id, before)
        self._taking.add(transactional_id)
        try:
            delegate = self._new_delegate(transactional_id, max(timeout_ms, TIMEOUT_MS_MIN), None)
            identity = Identity(*await delegate.take(timeout=END_SECONDS))
        except InvalidRequest as error:  # the id is too long: after other codes, clients ask again and again
            raise Refused(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED) from error
        except MillpondError as error:
            raise Refused(code_of(error)) from error
        finally:
            self._taking.discard(transactional_id)
        self._producers.pop(transactional_id, None)
        self._producers[transactional_id] = TransactionalProducer(delegate, identity)
        self._forget()
        return identity

    async def adopt(self, transactional_id: str, identity: Identity) -> TransactionalProducer:
        """The producer of that name, also if another gateway has had it: what it had open is aborted then.
        Raises Refused.
        """
        known = self._producers.get(transactional_id)
        if known is not None and known.identity == identity:
            return known
        delegate = self._new_delegate(transactional_id, ADOPTED_TIMEOUT_MS, TransactionName(*identity))
        try:
            await delegate.take(timeout=END_SECONDS)
        except MillpondError as error:
            raise Refused(code_of(error)) from error
        producer = self._producers[transactional_id] = TransactionalProducer(delegate, identity)
        self._forget()
        return producer

    def find(self, transactional_id: str, identity: Identity) -> TransactionalProducer:
        """The producer of that name. Raises Refused."""
        producer = self._producers.get(transactional_id)
        if producer is None:
            raise Refused(Code.UNKNOWN_PRODUCER_ID)
        producer.check(identity)
        self._producers[transactional_id] = self._producers.pop(transactional_id)
        return producer

    def _forget(self) -> None:
        if len(self._producers) > PRODUCERS_MAX:
            idle = (name for name, producer in self._producers.items() if not producer.is_open)
            if (oldest := next(idle, None)) is not None:
                del self._producers[oldest]
