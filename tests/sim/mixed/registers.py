"""Programs that use single keys of the compacted topic, and the judgement that each key is a linearizable
register (rules K1 to K5). The log gives the order of the writes, so nothing has to be searched.

    stale-key       a read, a wait or a conflict shows the latest committed record, or a later one
    uncommitted-key and only one that is committed by then
    lost-update     a conditional write directly follows the version that it names
    false-conflict  a conflict, or the end of a wait, shows another version than the one named
    key-lost        a key is deleted only by a program, or because it has a time to live
    early-expiry    and that has passed, whatever the brokers' clocks say
    expired-key     where there are no faults, nobody gets a key after its time
    missed-change   and no wait misses a change

That a write happens once, and never after a conflict, is judged as for all writes (`judge`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import Final

import millpond
from millpond import ABSENT, VersionConflict
from millpond.client import Client
from millpond.wire.errors import MillpondError, OperationTimeout, PartialDelivery
from millpond.wire.partitioner import partition_for
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Program, RunContext
from tests.sim.mixed.model import EXPIRING, Entry, KeyCall, Log, Model, Told, name_of
from tests.sim.mixed.writers import KEYS, VALUE_BYTES

SHARED: Final = tuple(b"k%d" % number for number in range(KEYS))
"""The keys that all other programs write too."""
SLACK_SECONDS: Final = 0.3
"""Within which a message arrives where there are no faults."""
ROUNDING_SECONDS: Final = 0.01
"""Clocks count whole milliseconds, and a jump of a few passes unnoticed."""


class KeyClient(Program):
    """It reads, waits for and writes a few keys at a time, mostly on the version that it saw last."""

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context, name)
        self._topic = context.compacted[0]
        self._versions: dict[bytes, int] = {}

    async def once(self, client: Client) -> None:
        steps = self.knob("keys are", "read written written awaited", "read written").split()
        doing = {"read": self._read, "written": self._write, "awaited": self._wait}
        await asyncio.gather(
            *(doing[self.random.choice(steps)](client) for _ in range(self.random.randint(1, 4)))
        )
        await self.rest(self.knob("keyholder rests", 0.15))

    def _begin(self, client: Client, key: bytes | None = None) -> KeyCall:
        key = key or self.random.choice((*SHARED, *EXPIRING))
        call = KeyCall(self.name, key, self.known(client, self._topic), self.model.now())
        self.model.key_calls.append(call)
        return call

    def _end(self, client: Client, call: KeyCall) -> None:
        call.ended_at = self.model.now()
        if call.topic is not self.known(client, self._topic):
            call.topic = None

    def _saw(self, call: KeyCall, entry: millpond.Entry[bytes] | None) -> None:
        call.shown = entry or millpond.Entry(b"", ABSENT)
        self._versions[call.key] = call.shown.version
        self.world.count("keys read")

    async def _read(self, client: Client) -> None:
        call = self._begin(client)
        try:
            self._saw(
                call,
                await client.table(self._topic, lazy=True).get(
                    call.key, timeout=self.knob("reads within", 0.2, 5)
                ),
            )
        except MillpondError as error:
            self.heard(error)
        self._end(client, call)

    async def _wait(self, client: Client) -> None:
        call = self._begin(client)
        call.named = self._versions.get(call.key, ABSENT)
        try:
            self._saw(call, await client.table(self._topic, lazy=True).wait(call.key, call.named, timeout=1))
        except OperationTimeout:
            call.has_waited = self.context.knobs.get("changes") == ()  # otherwise it may have been cut off
        except MillpondError as error:
            self.heard(error)
        self._end(client, call)

    def _draft(self, call: KeyCall) -> millpond.Write[bytes, bytes]:
        is_expiring = call.key in EXPIRING
        call.named = self._versions.get(call.key, ABSENT) if self.chance("has a condition", 0.85) else None
        if is_expiring and self.chance("deletes", 0.2):
            call.deletes = True
            return millpond.Write(call.key, None, call.named)
        call.write = self.model.write(self.model.act(self.name), self._topic)
        call.ttl = self.knob("keys live", None, 0.1, 0.5, 3.0) if is_expiring else None
        value = call.write.name.ljust(self.random.choice(VALUE_BYTES))
        return millpond.Write(call.key, value, call.named, call.ttl)

    async def _write(self, client: Client) -> None:
        calls = [self._begin(client) for _ in range(self.random.randint(1, 3))]
        writes, timeout = list(map(self._draft, calls)), self.random.choice((2, 10))
        outcomes: list[int | MillpondError]
        try:
            outcomes = [
                *await client.table(self._topic, lazy=True, need=self.need).set_many(writes, timeout=timeout)
            ]
        except PartialDelivery as partial:
            outcomes = [partial.failed.get(at, each) for at, each in enumerate(partial.result)]
        except MillpondError as error:
            outcomes = [error] * len(calls)
        for call, outcome in zip(calls, outcomes, strict=True):
            if isinstance(outcome, VersionConflict):
                self._saw(call, outcome.current)
            elif isinstance(outcome, MillpondError):
                self.heard(outcome)
            else:
                call.written, self._versions[call.key] = outcome, ABSENT if call.deletes else outcome
                self.world.count("keys written")
            if call.write is not None:
                self.model.tell(call.write.act, Told.DONE if isinstance(outcome, int) else Told.by(outcome))
            self._end(client, call)


@dataclass(frozen=True)
class _History:
    """The records of one key that count, and the calls for it."""

    entries: list[Entry]
    calls: list[KeyCall]

    def latest(self, before: float) -> Entry | None:
        """Return the last record that was committed, or shown to anybody, before this time."""
        shown = {call.shown.version - 1 for call in self.calls if call.shown and call.ended_at < before}
        known = [each for each in self.entries if _committed_at(each) < before or each.offset in shown]
        return known[-1] if known else None


def _committed_at(entry: Entry) -> float:
    """A record of a transaction counts at the latest when its program is told so."""
    act = entry.write.act
    return entry.at if entry.part is None else act.told_at if act.told is Told.DONE else inf


def _version_after(entry: Entry | None) -> int:
    return ABSENT if entry is None or entry.value is None else entry.offset + 1


def wrong_with_keys(model: Model, *, is_calm: bool) -> Iterator[Anomaly]:
    """What no register would have done."""
    by_write = {call.write: call for call in model.key_calls if call.write is not None}
    for topic in model.topics.values():
        for key in (*SHARED, *EXPIRING) if topic.image.config.key_index == "true" else ():
            log = topic.logs[partition_for(key, len(topic.logs))]
            for_key = [call for call in model.key_calls if call.key == key]
            calls = [call for call in for_key if call.topic is topic and call.ended_at + 1 < topic.deleted_at]
            entries = [entry for entry in log.by_key.get(key, ()) if entry.is_visible]
            yield from _wrong_writes(entries, for_key, calls, by_write)
            for call in calls:
                yield from _wrong_call(call, log, _History(entries, calls), by_write if is_calm else None)


def _wrong_writes(
    entries: list[Entry], for_key: list[KeyCall], calls: list[KeyCall], by_write: dict[object, KeyCall]
) -> Iterator[Anomaly]:
    by_version = {call.written: call for call in calls if call.written}
    for before, entry in zip([None, *entries], entries, strict=False):
        if entry.origin is not None:
            continue  # it was judged where it was written
        call = by_write.get(entry.write) or by_version.get(entry.offset + 1)
        if call is not None and call.named not in (None, _version_after(before)):
            yield Anomaly("lost-update", f"{entry} follows {before}, and names version {call.named}")
        if entry.value is None and call is None:
            wrote = None if before is None else by_write.get(before.write)
            in_doubt = (
                each
                for each in for_key
                if each.deletes and not each.shown and each not in by_version.values()
            )
            if any(each.began_at <= entry.at for each in in_doubt):
                continue
            if wrote is None or not wrote.ttl:
                yield Anomaly("key-lost", f"{entry} deletes {before}")
            elif entry.at + ROUNDING_SECONDS < wrote.began_at + wrote.ttl:
                yield Anomaly("early-expiry", f"{entry} at {entry.at:.3f} ends the {wrote.ttl} s of {wrote}")


def _wrong_call(
    call: KeyCall, log: Log, history: _History, calm_writes: dict[object, KeyCall] | None
) -> Iterator[Anomaly]:
    """`calm_writes`: the call of each write, in a run without faults."""
    if call.written:
        entry = log.entries.get(call.written - 1)
        if entry is None or entry.write.name != (call.write.name if call.write else name_of(call.key, None)):
            yield Anomaly("lost-write", f"{call} has the version of {entry}")
    if call.has_waited and calm_writes is not None:
        latest = history.latest(call.ended_at - SLACK_SECONDS)
        if latest is not None and not log.after(latest) and _version_after(latest) != call.named:
            yield Anomaly("missed-change", f"{call} has missed {latest}")
    if call.shown is None:
        return
    if call.shown.version == call.named:
        yield Anomaly("false-conflict", f"{call}")
    latest = history.latest(call.began_at)
    if call.shown.version == ABSENT:
        deletions = [each for each in history.entries if each.value is None and each.at <= call.ended_at]
        if latest is not None and not any(each.offset >= latest.offset for each in deletions):
            yield Anomaly("stale-key", f"{call} after {latest}")
        return
    entry = log.entries.get(call.shown.version - 1)
    if entry is None or entry.value != call.shown.value or entry.at > call.ended_at:
        yield Anomaly("uncommitted-key", f"{call}, and the log has {entry}")
    elif entry.part is not None and entry.part.is_committed is False:
        yield Anomaly("aborted-read", f"{call}")
    elif latest is not None and entry.offset < latest.offset:
        yield Anomaly("stale-key", f"{call} after {latest}")
    elif (
        (wrote := (calm_writes or {}).get(entry.write))
        and wrote.ttl
        and entry.stored_at + wrote.ttl + _lateness(entry, log) < call.began_at
    ):
        yield Anomaly("expired-key", f"{call}, which {wrote} has written")


def _lateness(entry: Entry, log: Log) -> float:
    """How late a key may expire. Another leader goes by its own clock, up to a second behind (rule K5)."""
    has_other_leader = any(each.leader_epoch != entry.leader_epoch for each in log.after(entry)[:1])
    return 1.002 if has_other_leader else 0.002
