"""Sends requests to any other broker by its id, over one control stream for each broker."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from millpond.wire.errors import BrokerNotReady
from millpond_broker.peers.control_messages import Coordinated, Failed, Question
from millpond_broker.peers.port import PeerStreams, Purpose
from millpond_broker.peers.requests import ControlClient, Target, Unanswered

ASK_SECONDS_MAX: Final = 3.0
"""The timeout of one attempt, since the other broker may hang."""


class OtherBrokers:
    """Sends requests to other brokers, and opens a control stream to each on first use."""

    def __init__(self, streams: PeerStreams | None, address_of: Callable[[int], str | None]) -> None:
        """`streams` is None if there are no other brokers."""
        self._streams = streams
        self._address_of = address_of
        self._clients: dict[int, ControlClient] = {}

    async def ask(self, broker_id: int, question: Question) -> bytes:
        """Send a request that is answered with `Coordinated`, and return the reply. Raises the other broker's
        error, and BrokerNotReady if there is no answer, after which the outcome is unknown.
        """
        try:
            answer = await self._client(broker_id).ask(question, ASK_SECONDS_MAX)
        except Unanswered as error:
            raise BrokerNotReady(reason=f"broker {broker_id} does not answer: {error}") from None
        if not isinstance(answer, Coordinated):
            reason = answer.reason if isinstance(answer, Failed) else type(answer).__name__
            raise BrokerNotReady(reason=f"broker {broker_id}: {reason}")
        if answer.refused is not None:
            raise answer.refused.error
        return answer.reply

    def _client(self, broker_id: int) -> ControlClient:
        client = self._clients.get(broker_id)
        if client is None:
            assert self._streams is not None, "there are other brokers"

            def target() -> Target | None:
                address = self._address_of(broker_id)
                return None if address is None else Target(broker_id, address)

            client = self._clients[broker_id] = ControlClient(self._streams, target, Purpose.QUESTIONS)
        return client

    async def close(self) -> None:
        """End all streams."""
        for client in self._clients.values():
            await client.close()
