"""The transaction state that gateways share through the topic `kafka.transactions`.

A transaction is known by one gateway, and all its batches have to come there. So for clients that write in
transactions, each partition belongs to the gateway that coordinates these, which their client id decides.
Offsets are committed through the gateway that has the group, which finds here what the transaction is called.
A gateway that is alone needs none of this.
"""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from millpond.errors import MillpondError
from millpond.gateways import TransactionName, read_to_end
from millpond_gateway.kafka.transactions.producer import Code, Identity, Refused
from millpond_gateway.shared.credential import ANONYMOUS

if TYPE_CHECKING:
    from millpond_gateway.kafka.gateway import Gateway
    from millpond_gateway.kafka.peers import Peer

TOPIC: Final = "kafka.transactions"
CONFIG: Final = {"cleanup_policy": "compact", "segment_bytes": 1 << 20}
CLIENT: Final = b"c/"
TRANSACTION: Final = b"t/"
ASK_SECONDS: Final = 5.0
MEET_SECONDS: Final = 10.0
"""A gateway that hears from no other gateway for this long assumes that it is the only one."""
RETRY_SECONDS: Final = 5.0
POLL_SECONDS: Final = 1.0
"""How often to check whether the topic has to be reopened."""
RENEW_SECONDS: Final = 24 * 3600.0
"""How often a transactional client's entry is renewed."""
FORGET_SECONDS: Final = 7 * RENEW_SECONDS
"""A client or transactional id is forgotten after this long without a sign of life."""


class TransactionDirectory:
    """The directory of transactional clients and open transactions that all gateways share."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._since = asyncio.get_running_loop().time()
        self._table: Any = None
        self._opened: asyncio.Future[Any] | None = None
        self._again_at = 0.0
        """After a failure, the topic is not reopened before this time unless a request needs it."""
        self._telling: set[str] = set()
        self._has_failed = asyncio.Event()
        """Set to reopen the table, whose topic may have been deleted."""

    @property
    def _is_alone(self) -> bool:
        return len(self._gateway.peers.all) == 1

    @property
    def is_discovering(self) -> bool:
        """Whether this gateway has only just started, and may not know the other gateways yet."""
        if self._gateway.peers.knows_all_peers:
            return False
        return asyncio.get_running_loop().time() < self._since + MEET_SECONDS

    # --- clients ----------------------------------------------------------------------------------------

    def coordinator_of(self, client_id: str) -> Peer:
        """Return the gateway that coordinates the transactions of this client id."""
        return self._gateway.peers.owner_of("client", client_id)

    async def register_client(self, client_id: str) -> None:
        """Record that a client uses transactions, so that all gateways send it to the same one."""
        if self._is_alone:
            return
        table = await self._open_table()
        key = CLIENT + client_id.encode()
        if _stored_at(table.get(key)) < time.time() - RENEW_SECONDS:
            await self._store_json(table, key, {"at": time.time()})

    def register_client_soon(self, client_id: str) -> None:
        """Call `register_client` in the background, for a client that has come to the wrong gateway."""

        async def register() -> None:
            try:
                await self.register_client(client_id)
            finally:
                self._telling.discard(client_id)

        if client_id not in self._telling:
            self._telling.add(client_id)
            self._gateway.background.start(register(), "kafka-transactions")

    def gateway_for(self, client_id: str) -> Peer | None:
        """Return the gateway to which a transactional client has to write, or None for other clients."""
        if self._is_alone:
            return None
        if self._table is None:
            if asyncio.get_running_loop().time() >= self._again_at:
                self._start_following()
            return None
        is_known = CLIENT + client_id.encode() in self._table
        return self.coordinator_of(client_id) if is_known else None

    # --- transactions -----------------------------------------------------------------------------------

    async def publish(self, transactional_id: str, identity: Identity, name: TransactionName) -> None:
        """Publish a transaction's name for gateways that receive its offsets. Raises Refused."""
        if self._is_alone:
            return
        value = {"at": time.time(), "identity": identity, "name": name}
        try:
            await self._store_json(await self._open_table(), TRANSACTION + transactional_id.encode(), value)
        except MillpondError as error:
            raise Refused(Code.COORDINATOR_NOT_AVAILABLE) from error

    async def find(self, transactional_id: str, identity: Identity) -> TransactionName:
        """Return the name of a transaction that is open at another gateway. Raises Refused."""
        try:
            table = await self._open_table()
            await read_to_end(table, timeout=ASK_SECONDS)
        except MillpondError as error:
            self._has_failed.set()
            raise Refused(Code.COORDINATOR_NOT_AVAILABLE) from error
        value = table.get(TRANSACTION + transactional_id.encode())
        if value is None:
            raise Refused(Code.UNKNOWN_PRODUCER_ID)
        found = json.loads(value)
        if Identity(*found["identity"]) != identity:
            raise Refused(Code.PRODUCER_FENCED)
        return TransactionName(*found["name"])

    # --- the topic --------------------------------------------------------------------------------------

    async def _store_json(self, table: Any, key: bytes, value: object) -> None:
        try:
            await table.set(key, json.dumps(value).encode(), timeout=ASK_SECONDS)
        except MillpondError:
            self._has_failed.set()
            raise

    async def _open_table(self) -> Any:
        return await asyncio.shield(self._start_following()) if self._table is None else self._table

    def _start_following(self) -> asyncio.Future[Any]:
        if self._opened is None:
            self._opened = asyncio.get_running_loop().create_future()
            self._gateway.background.start(self._follow_topic(self._opened), "kafka-transactions")
        return self._opened

    async def _follow_topic(self, opened: asyncio.Future[Any]) -> None:
        """Follow the topic until the gateway stops."""
        try:
            with self._gateway.clusters.use(ANONYMOUS) as cluster:
                client = await cluster.client()
                await client.admin.create_topic(TOPIC, partitions=1, config=CONFIG, exist_ok=True)
                async with client.table(TOPIC) as table:
                    self._table = table
                    opened.set_result(table)
                    oldest = time.time() - FORGET_SECONDS
                    for key in [key for key, value in table.items() if _stored_at(value) < oldest]:
                        await table.delete(key)
                    self._has_failed.clear()
                    while not (cluster.stopping.is_set() or self._has_failed.is_set()):
                        with suppress(TimeoutError):
                            async with asyncio.timeout(POLL_SECONDS):
                                await cluster.stopping.wait()
        except MillpondError as error:
            self._again_at = asyncio.get_running_loop().time() + RETRY_SECONDS
            if not opened.done():
                opened.set_exception(error)
                opened.exception()  # marks it as retrieved, in case nobody awaits it
        finally:
            opened.cancel()
            self._table = self._opened = None


def _stored_at(value: bytes | None) -> float:
    """Return the Unix time at which a value was stored, or 0 for None."""
    return 0.0 if value is None else float(json.loads(value)["at"])
