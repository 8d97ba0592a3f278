"""The transactional producers that one gateway coordinates, by transactional id."""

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
"""Beyond this, the least recently used producer without an open transaction is forgotten."""
TIMEOUT_MS_MIN: Final = 1000
"""The shortest transaction timeout that brokers accept. Shorter ones are raised to it."""
ADOPTED_TIMEOUT_MS: Final = 60_000
"""The timeout for a producer that was initialised at another gateway. It is Kafka's default."""
TIMEOUT_MS_MAX: Final = 15 * 60_000
"""The longest transaction timeout, as on a Kafka broker."""


class TransactionalProducers:
    """The transactional producers of one credential. `delegate` creates a delegate from a transactional id, a
    timeout in ms, and the name that another gateway gave the producer, if any.
    """

    def __init__(self, delegate: Callable[[str, int, TransactionName | None], TransactionDelegate]) -> None:
        self._new_delegate = delegate
        self._producers: dict[str, TransactionalProducer] = {}
        """The producers by transactional id, least recently used first."""
        self._taking: set[str] = set()

    async def take(self, transactional_id: str, timeout_ms: int, before: Identity | None) -> Identity:
        """Take a transactional id, and fence its previous producer. With `before`, the caller's identity so
        far, this fails if another producer has taken the id since. Raises Refused.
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
        self._evict_idle_producer()
        return identity

    async def adopt(self, transactional_id: str, identity: Identity) -> TransactionalProducer:
        """Return the producer with this identity. One from another gateway has its open transaction
        aborted.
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
        self._evict_idle_producer()
        return producer

    def find(self, transactional_id: str, identity: Identity) -> TransactionalProducer:
        """Return the producer with this identity. Raises Refused."""
        producer = self._producers.get(transactional_id)
        if producer is None:
            raise Refused(Code.UNKNOWN_PRODUCER_ID)
        producer.check_identity(identity)
        self._producers[transactional_id] = self._producers.pop(transactional_id)
        return producer

    def _evict_idle_producer(self) -> None:
        """If there are too many producers, forget the least recently used one without an open transaction."""
        if len(self._producers) > PRODUCERS_MAX:
            idle = (name for name, producer in self._producers.items() if not producer.is_open)
            if (oldest := next(idle, None)) is not None:
                del self._producers[oldest]
