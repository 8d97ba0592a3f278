"""The latest generation of each classic group, stored in the topic `kafka.groups`.

A member that comes from another gateway may commit offsets in a transaction only if no later generation has
taken its partitions. So each generation is stored before its members hear of it, and the next gateway looks
returning members up in it. A generation also has the ID of the latest reset that its members have followed.

Losing a stored generation is safe: a member that is not found just has to join again. Names and ids are
stored as digests, since they can be long, and since the topic can be read by others than the group's members.

`all_groups` is the only caller.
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
from millpond_gateway.shared.credential import own_credential
from millpond_gateway.shared.pool import Pool

GENERATIONS: Final = "kafka.groups"
CALL_SECONDS: Final = 3.0
"""The deadline of each call. It is short because a member's session, which may have only six seconds, keeps
running while the member waits.
"""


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
        """The client with which `_table` was opened, and which closes that table when it closes itself. None
        if the table has to be opened anew.
        """
        self._table: Any = None

    async def store(self, group: str, generation: int, member_ids: Iterable[str], reset_id: int) -> bool:
        """Store a generation, and return whether its members may hear of it.

        They may even after an error, unless that error is retriable and an earlier generation is still
        stored. The next gateway would take that earlier generation for the latest.
        """
        members = [*map(_digest, member_ids)]
        value = json.dumps({"generation": generation, "members": members, "reset_id": reset_id}).encode()
        try:
            async with self._opened() as table:
                await table.set(_key(group), value)
        except MillpondError as error:
            self._warn(f"the generations of Kafka groups cannot be stored in {GENERATIONS!r}: {error}")
            return not (error.retriable and self._may_have(group))
        return True

    def _may_have(self, group: str) -> bool:
        try:
            return self._table is not None and _key(group) in self._table
        except MillpondError:  # the table has stopped
            return True

    async def forget(self, group: str) -> None:
        """Delete the generation of a group whose members have gone."""
        if self._may_have(group):
            with suppress(MillpondError):  # the group's next generation replaces the value anyway
                async with self._opened() as table:
                    await table.delete(_key(group))

    async def includes(self, group: str, generation: int, member_id: str) -> bool:
        """Whether this is the group's latest generation and has this member. Raises only retriable errors."""
        try:
            found = await self._latest(group)
            return found["generation"] == generation and _digest(member_id) in found["members"]
        except MillpondError as error:
            if error.retriable:
                raise
            return False
        except (KeyError, TypeError, ValueError):  # no generation is stored, or its format is unknown
            return False

    async def reset_id(self, group: str) -> int:
        """Return the latest reset that the group's members are known to have followed, or 0."""
        try:
            return int((await self._latest(group))["reset_id"])
        except (MillpondError, KeyError, TypeError, ValueError):
            return 0

    async def _latest(self, group: str) -> Any:
        async with self._opened() as table:
            await read_to_end(table)
            return json.loads(table[_key(group)])

    @asynccontextmanager
    async def _opened(self) -> AsyncIterator[Any]:
        """Yield the open table. Opening it and running the block may take CALL_SECONDS together."""
        try:
            with self._clusters.use(own_credential()) as cluster:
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
                await client.admin.create_topic(
                    GENERATIONS, partitions=1, config=CONFIG, exist_ok="unchecked"
                )
                self._table = await client.table(GENERATIONS, need="control")
                self._client = client
