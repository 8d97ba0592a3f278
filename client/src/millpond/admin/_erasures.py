"""The `client.admin` method that erases keys from every disk, and its result."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias

from millpond._core.backoff import Deadline
from millpond._core.queue_messages import checked_keys
from millpond._core.queue_topics import owner_of
from millpond._transport.admin import erasures as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.connection.connection import Connection
from millpond.wire.as_dict import dict_of
from millpond.wire.durations import Duration
from millpond.wire.erasures import ERASURE_SECONDS_MAX, KEY_BYTES_MAX, KEYS_MAX
from millpond.wire.errors import ErasureIncomplete, InvalidConfig, InvalidRequest, UnknownTopic
from millpond.wire.jobs import is_queue_of_app, is_state_of_app
from millpond.wire.mqtt_rights import MESSAGES, RETAINED

POLL_SECONDS: Final = 0.2
BROKER_DOWN_SECONDS: Final = 10.0
"""How long a call still waits for the other brokers once one is down."""
PARTS_AT_ONCE: Final = 4
"""How many erasures one call has under way. The cluster has room for a few more."""

Begun: TypeAlias = Sequence[calls.Started]


@dataclass(frozen=True, kw_only=True)
class Erasure:
    """What an erase has removed so far, or what a dry run would remove."""

    records: int = 0
    """The number of records, including dead letters but not tombstones. Replicas count once."""
    scheduled: int = 0
    """The number of scheduled messages."""
    rewritten_bytes: int = 0
    """The size of the segments that were written again, on all brokers together."""
    remaining: tuple[str, ...] = ()
    """What is left to do, with one line for each broker. Empty once the erase is complete."""
    by_key: dict[bytes, int] = field(default_factory=dict)
    """For each key, the number of its records and scheduled messages. It is known once the erase is
    complete, and empty if the brokers cannot tell, as during an upgrade.
    """
    kept: tuple[str, ...] = ()
    """What has to stay of the keys, in words."""

    @property
    def unmatched(self) -> tuple[bytes, ...]:
        """The keys for which nothing was found. They may be misspelled, or have been erased before."""
        return tuple(key for key, count in self.by_key.items() if not count)

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON. Keys that are not UTF-8 are escaped."""
        by_key = {key.decode(errors="backslashreplace"): count for key, count in self.by_key.items()}
        return dict_of(self) | {"by_key": by_key, "unmatched": [key for key in by_key if not by_key[key]]}


def _with_counts(erasure: Erasure, counts: calls.ByKey) -> Erasure:
    return replace(erasure, by_key={key: count for key, count in counts.items() if key is not None})


def _is_counted_by_key(erasure: Erasure) -> bool:
    return sum(erasure.by_key.values()) >= erasure.records + erasure.scheduled


def _sum_of(first: Erasure, second: Erasure) -> Erasure:
    by_key = Counter(first.by_key)
    by_key.update(second.by_key)
    return Erasure(
        records=first.records + second.records,
        scheduled=first.scheduled + second.scheduled,
        rewritten_bytes=first.rewritten_bytes + second.rewritten_bytes,
        remaining=second.remaining,
        by_key=dict(by_key),
    )


class ErasureAdmin:
    """The method that erases the records of keys."""

    _connection: Connection

    async def erase(
        self,
        topic: str,
        *,
        keys: Iterable[bytes],
        dry_run: bool = False,
        progress: Callable[[Erasure], object] | None = None,
        timeout: Duration = ERASURE_SECONDS_MAX,
    ) -> Erasure:
        """Erase all records with these keys from a topic, and from every broker's disk.

        This covers the topic's priorities, dead letters, scheduled messages and failure reasons. Unfinished
        messages are dropped, and paused keys are resumed. Other records keep their offsets, and the keys'
        later records are kept. In a compacted topic, each key gets a tombstone. For `mqtt.messages`, the
        retained messages are erased too. An interrupted call can be repeated.

        Args:
            topic: The name of an existing topic.
            keys: The keys as they are stored, such as `b"17"` for a JSON number. One call for many keys takes
                little longer than a call for one.
            dry_run: Count the records without changing anything.
            progress: A function that is called regularly with the state of the erase.
            timeout: Seconds to wait. Brokers read whole partitions, so this can take a long time.

        Returns:
            What was erased, or would be in a dry run. Check its `unmatched` for misspelled keys.

        Raises:
            ErasureIncomplete: A broker is down, the timeout has passed, or files that were set aside may hold
                the records. Readers no longer get the records, and the brokers finish by themselves.
            InvalidRequest: The topic belongs to another topic or to an app, or a partition of a queue or a
                table has no leader.
            NotEnoughReplicas: A partition accepts no writes, so the erase has not begun.
            UnknownTopic: The topic does not exist.
        """
        distinct = checked_keys(keys)
        if not distinct:
            raise InvalidConfig(key="keys", reason="needs at least one key")
        deadline = self._connection.deadline(timeout)
        await self._check_erasable(topic, timeout)
        by_topic: dict[str, Collection[bytes]] = {topic: distinct}
        if f".{topic}".endswith(f".{MESSAGES}"):  # a tenant's topics have a prefix
            retained = topic.removesuffix(MESSAGES) + RETAINED
            with suppress(UnknownTopic):  # only keys with a retained message are to get a tombstone
                await self._connection.topic(retained, deadline)
                found = await self._count_erasure(retained, distinct, deadline)
                by_topic[retained] = found.by_key if _is_counted_by_key(found) else distinct
        kept = tuple(
            f"each key stays in a tombstone of {name}, until compaction removes it"
            for name, its in by_topic.items()
            if its and self._connection.view.topics[name].compacted
        )
        total = Erasure(by_key=dict.fromkeys(sorted(distinct), 0))
        parts = [(name, part) for name, its in by_topic.items() for part in _parts_of(its)]
        while parts:
            now, parts = parts[:PARTS_AT_ONCE], parts[PARTS_AT_ONCE:]
            if dry_run:
                for name, part in now:
                    total = _sum_of(total, await self._count_erasure(name, part, deadline))
                continue
            begun = [await self._begin_erasure(name, part, deadline) for name, part in now]
            waiting_keys = sum(len(part) for _, part in parts)
            total = _sum_of(total, await self._finish_erasures(begun, deadline, progress, waiting_keys))
        return replace(total, kept=kept, by_key=total.by_key if _is_counted_by_key(total) else {})

    async def _check_erasable(self, topic: str, timeout: Duration) -> None:
        # A cluster that cannot be reached at all gets the client's usual timeout.
        deadline = min(self._connection.deadline(None), self._connection.deadline(timeout))
        await catch_up(self._connection, deadline)
        await self._connection.topic(topic, deadline)
        owner = owner_of(topic, self._connection.view.topics)
        if is_queue_of_app(owner) or is_state_of_app(owner):
            raise InvalidRequest(
                reason=f"{topic!r} belongs to an app; erase its jobs with: millpond tasks erase"
            )
        if owner != topic:
            raise InvalidRequest(reason=f"{topic!r} is a part of {owner!r}; erase the keys from that topic")

    async def _count_erasure(self, topic: str, keys: Collection[bytes], deadline: Deadline) -> Erasure:
        total = Erasure()
        for part in _parts_of(keys):
            records, scheduled = await calls.count(self._connection, topic, part, deadline)
            counted = Erasure(records=records.total(), scheduled=scheduled.total())
            total = _sum_of(total, _with_counts(counted, records + scheduled))
        return total

    async def _begin_erasure(
        self,
        topic: str,
        keys: Collection[bytes],
        deadline: Deadline,
        *,
        table_ends: Mapping[int, int] | None = None,
    ) -> Begun:
        """Begin to erase keys from a topic. See `calls.begin`."""
        await catch_up(self._connection, deadline)
        await self._connection.topic(topic, deadline)
        return [
            await calls.begin(self._connection, topic, part, deadline, table_ends) for part in _parts_of(keys)
        ]

    async def _finish_erasures(
        self,
        begun: Iterable[Begun],
        deadline: Deadline,
        progress: Callable[[Erasure], object] | None,
        waiting_keys: int = 0,
    ) -> Erasure:
        """Wait until all brokers have confirmed these erasures. `waiting_keys` are to follow after them.
        Raises ErasureIncomplete.
        """
        connection = self._connection
        erasures = [started for part in begun for started in part]
        has_seen_down = False
        while True:
            # These requests have the client's timeout, so that the last one can still say what remains.
            found = [await calls.listed(connection, it, connection.deadline(None)) for it in erasures]
            waiting = sorted({broker for it in found for broker in it.waiting})
            down = [
                it
                for it in waiting
                if it not in connection.view.brokers or connection.view.brokers[it].state == "fenced"
            ]
            state = Erasure(
                records=sum(it.records for it in found),
                scheduled=sum(it.scheduled.total() for it in erasures),
                rewritten_bytes=sum(it.rewritten_bytes for it in found),
                remaining=tuple(
                    [await self._remaining_at(it, erasures, is_down=it in down) for it in waiting]
                ),
            )
            if progress is not None:
                progress(state)
            if down and not has_seen_down:
                has_seen_down, deadline = True, min(deadline, connection.deadline(BROKER_DOWN_SECONDS))
            if waiting == down or connection.left_s(deadline) <= 0:
                break
            await asyncio.sleep(POLL_SECONDS)
        left = [*state.remaining, *(["the cluster finishes by itself"] if waiting else [])]
        left += [
            f"a transaction is open in {topic}-{partition}, so erase again once it has ended"
            for topic, partition in dict.fromkeys(key for it in erasures for key in it.held_up)
        ]
        if files := sorted({path for it in found for path in it.set_aside}):
            left.append(f"these files may hold the records, and others' only copies: {', '.join(files)}")
        if left and waiting_keys:
            left.append(f"{waiting_keys:,} keys have not been erased at all, so repeat the erase")
        if left:
            raise ErasureIncomplete(remaining="; ".join(left))
        by_key = calls.ByKey()
        for started in erasures:
            by_key.update(await calls.erased_by_key(connection, started))
            by_key.update(started.scheduled)
        return _with_counts(
            replace(state, records=max(state.records, by_key.total() - state.scheduled)), by_key
        )

    async def _remaining_at(self, broker: int, erasures: Begun, *, is_down: bool) -> str:
        if is_down:
            return f"broker {broker}: it is down, and erases when it is back"
        first, *others = await calls.remaining_at(self._connection, broker, erasures) or [
            "it has not confirmed"
        ]
        return f"broker {broker}: {first}" + (f" (and {len(others)} more logs)" if others else "")


def _parts_of(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Divide keys into the parts that one erasure can have."""
    part: list[bytes] = []
    size_bytes = 0
    for key in sorted(keys):
        if part and (len(part) == KEYS_MAX or size_bytes + len(key) > KEY_BYTES_MAX):
            yield part
            part, size_bytes = [], 0
        part.append(key)
        size_bytes += len(key)
    if part:
        yield part
