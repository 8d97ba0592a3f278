"""Keeps a limit of 1 closed while its job waits in a step (rule J22).

A limit's slot belongs to a message, and a waiting job has none. So the job adds itself to the *holders* of
its lock before it gives up the slot, and each job that gets the slot reads them. `tasks.handling` calls this
only while it has the slot.
"""

from __future__ import annotations

from typing import Final

from msgspec import json

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.owner.records import owned_of
from millpond.tasks._rules.owner_client import read_status
from millpond.tasks._rules.port import Port, update

FREE_MS: Final = 1000
"""How long the key of a lock without holders stays."""

_decode_holders: Final = json.Decoder(list[str]).decode


class Lock:
    """The lock of one job, during one delivery."""

    def __init__(self, port: Port, slot_key: str, call: TaskCall) -> None:
        self._port = port
        self._key = f"lock:{slot_key}"
        self._call = call
        self._holders: list[str] = []
        """The job that has waited first, and then its descendants that have the same lock."""

    async def blocker(self) -> str:
        """Return the first holder before this job that has not ended, and is not its ancestor."""
        (stored,) = await self._port.get([self._key])
        self._holders = _decode_holders(stored.value or b"[]")
        for holder in list(self._holders):
            if holder == self._call.id:
                break
            status = await read_status(self._port, holder)
            if status is None or not status.may_still_run:
                await self._remove(holder)
            elif not await self._descends_from(holder):
                return holder
        return ""

    async def hold(self) -> bool:
        """Keep other jobs out until this run has ended. False: another job has taken the lock meanwhile."""
        if self._call.id not in self._holders:
            await self._store([*self._holders, self._call.id])
        return self._call.id in self._holders

    async def release(self) -> None:
        await self._remove(self._call.id)

    async def _remove(self, job: str) -> None:
        if job in self._holders:
            await self._store([it for it in self._holders if it != job])

    async def _store(self, holders: list[str]) -> None:
        """Replace the holders, unless a job that has got the slot from a paused worker has changed them."""
        known = encode(self._holders)

        def replaced(value: bytes | None) -> bytes | None:
            return encode(holders) if (value or b"[]") == known else None

        value = await update(self._port, self._key, replaced, ttl_ms=None if holders else FREE_MS)
        self._holders = _decode_holders(value or b"[]")

    async def _descends_from(self, ancestor: str) -> bool:
        job = self._call.id if self._call.member else ""
        while job not in ("", ancestor):
            status = await read_status(self._port, job)
            watchers = () if status is None else owned_of(status).watchers
            job = next((watcher.job for watcher in watchers if watcher.step), "")
        return job == ancestor
