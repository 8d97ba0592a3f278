"""The latest generation of each classic group, stored in the topic `kafka.groups`.

A member that comes from another gateway may commit a transaction only if no later generation has taken its
partitions. So each generation is stored before its members hear of it, and the next gateway looks them up.

A stored generation only grants: a member that is not found has to join again, which is always safe. Names and
ids are stored as digests, since they can be long, and the topic has other readers than the group.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import millpond
from millpond.errors import MillpondError, OperationTimeout
from millpond.gateways import read_to_end
from millpond_gateway.kafka.heartbeats import CONFIG
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS
from millpond_gateway.shared.pool import Pool

GENERATIONS: Final = "kafka.groups"
CALL_SECONDS: Final = 3.0
"""The deadline of each call. A member's session, of at least six seconds, runs while it waits."""


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def _key(group: str) -> bytes:
    return _digest(group).encode()


class Generations:
    """Stores and looks up generations, with the gateway's own rights. The topic is created on first use."""

    def __init__(self, clusters: Pool[Cluster], warn: Callable[[str], None]) -> None:
        self._clusters = clusters
        self._warn = warn
        self._opening = asyncio.Lock()
        self._client: millpond.Client | None = None
        """The client with which `_table` is open, and which closes it. None if it has to be opened."""
        self._table: Any = None

    async def store(self, group: str, generation: int, member_ids: Iterable[str]) -> bool:
        """Store a generation. Returns False if it has to wait, since an earlier one is still stored."""
        value = json.dumps({"generation": generation, "members": [*map(_digest, member_ids)]}).encode()
        try:
            async with self._opened() as table:
                await table.set(_key(group), value)
        except MillpondError as error:
            self._warn(f"the generations of Kafka groups cannot be stored in {GENERATIONS!r}: {error}")
            return not (error.retriable and self._table is not None and _key(group) in self._table)
        return True

    async def forget(self, group: str) -> None:
        """Delete the generation of a group whose members have gone."""
        if self._table is not None and _key(group) in self._table:
            with suppress(MillpondError):  # the next generation replaces it
                async with self._opened() as table:
                    await table.delete(_key(group))

    async def includes(self, group: str, generation: int, member_id: str) -> bool:
        """Whether this is the group's latest generation and has this member. Raises only retriable errors."""
        try:
            async with self._opened() as table:
                await read_to_end(table)
                found = json.loads(table[_key(group)])
            return found["generation"] == generation and _digest(member_id) in found["members"]
        except MillpondError as error:
            if error.retriable:
                raise
            return False
        except (KeyError, TypeError, ValueError):  # there is none, or it has an unknown format
            return False

    @asynccontextmanager
    async def _opened(self) -> AsyncIterator[Any]:
        """Give the table to a block that has `CALL_SECONDS`."""
        try:
            with self._clusters.use(ANONYMOUS) as cluster:
                async with asyncio.timeout(CALL_SECONDS):
                    await self._ensure_table(await cluster.client())
                    yield self._table
        except TimeoutError:
            raise OperationTimeout(what=f"topic {GENERATIONS!r}", timeout=CALL_SECONDS) from None
        except MillpondError as error:
            if not error.retriable:  # the table may have stopped, as when its topic is deleted
                self._client = None
            raise

    async def _ensure_table(self, client: millpond.Client) -> None:
        async with self._opening:
            if self._client is not client:
                if self._table is not None:
                    with suppress(MillpondError):
                        await self._table.close(0)
                await client.admin.create_topic(GENERATIONS, partitions=1, config=CONFIG, exist_ok=True)
                self._table = await client.table(GENERATIONS)
                self._client = client
