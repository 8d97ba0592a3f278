"""Keeps transactions working while gateways of an older version are alive.

An older gateway keeps each transaction in its memory. So older gateways direct all requests of a client to
one gateway, which they select by the client id. They read the names of other gateways' transactions from a
topic. Until the last older gateway has gone, this gateway routes clients in the same way, and writes to that
topic what they look for.
"""

from __future__ import annotations

import json
import time
from typing import Final

from millpond.gateways import TransactionName, view_of
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.peers import Peer
from millpond_gateway.shared.credential import own_credential

TOPIC: Final = "kafka.transactions"
CONFIG: Final = {"cleanup_policy": "compact", "segment_bytes": 1 << 20}
WRITE_SECONDS: Final = 5.0


def required_gateway(call: KafkaCall) -> Peer | None:
    """Return the gateway that has to get a client's batches and transactions, or None if any gateway may get
    them.
    """
    peers = call.gateway.peers
    if all(peer.shares_transactions for peer in peers.all):
        return None
    return peers.owner_of("client", call.caller.client_id)


def is_misrouted(call: KafkaCall) -> bool:
    """Whether older gateways expect this client's transactions at another gateway."""
    return required_gateway(call) not in (None, call.gateway.peers.own)


async def announce_client(call: KafkaCall) -> None:
    """Tell older gateways that a client uses transactions. Raises MillpondError."""
    if required_gateway(call) is not None:
        await _write(call, f"c/{call.caller.client_id}", {})


async def announce_transaction(call: KafkaCall, identity: TransactionName, name: TransactionName) -> None:
    """Tell older gateways under which name to commit a transaction's offsets. Raises MillpondError."""
    if required_gateway(call) is not None:
        full_name = view_of(await call.caller.cluster.client()).full_name(call.request.transactional_id)
        await _write(call, f"t/{full_name}", {"identity": identity, "name": name})


async def _write(call: KafkaCall, key: str, fields: dict[str, TransactionName]) -> None:
    with call.gateway.clusters.use(own_credential()) as cluster:
        client = await cluster.client()
        if TOPIC not in view_of(client).topics:
            await client.admin.create_topic(
                TOPIC, partitions=1, config=CONFIG, exist_ok="unchecked", timeout=WRITE_SECONDS
            )
        value = json.dumps({"at": time.time(), **fields}).encode()
        async with client.producer(delivery_timeout=WRITE_SECONDS, need="follow-ups") as producer:
            await producer.send(TOPIC, value, key=key.encode())
