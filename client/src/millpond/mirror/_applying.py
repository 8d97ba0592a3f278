"""Brings a complete moment into a standby's topics (rules M2 and M4).

Every step can be repeated, since each append names the log end that it expects. `_following` applies each
moment up to its stable ends, and `_promoting` the last one to its very ends.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import replace

from millpond._core.backup.snapshot import PartitionCopy, Piece
from millpond._core.mirror import copies
from millpond._core.mirror.head import Moment
from millpond._transport.backup import restoring, standby
from millpond._transport.backup.restoring import Bounds
from millpond.backup._concurrency import run_bounded
from millpond.backup._origins import complete_lineages
from millpond.client import Client
from millpond.mirror._schemas import follow_schemas
from millpond.mirror._staging import Staging, now_ms
from millpond.mirror._topics import Topics, Wanted
from millpond.wire.errors import BrokerNotReady
from millpond.wire.records.copied_batches import Part, nothing_in, parts_of
from millpond.wire.records.record import TopicPartition


class Applier:
    """Writes to the topics of a standby, for one holder of its role."""

    def __init__(self, client: Client, staging: Staging) -> None:
        self.topics = Topics(client.connection, staging)
        self._client = client
        self._connection = client.connection
        self._staging = staging

    async def apply(self, moment: Moment, *, is_final: bool = False) -> tuple[Moment, list[TopicPartition]]:
        """Apply a moment. `is_final`: also what lies beyond its stable ends.

        Returns the moment as far as it is still staged, and the partitions in which the standby has lost
        records that were applied. Those are left as they are, unless the moment is final.
        """
        snapshot = moment.snapshot
        wanted = {
            name: Wanted(topic.id, moment.copy_ids[name], topic.request)
            for name, topic in snapshot.topics.items()
        }
        await self.topics.make(wanted)
        for refusal in await follow_schemas(self._client, self._staging.head, snapshot.requests):
            self._staging.head.add_note(now_ms(), refusal)
        partitions = {name: list(topic.partitions) for name, topic in snapshot.topics.items()}
        lost = []

        async def apply_partition(key: TopicPartition) -> None:
            copy = partitions[key.topic][key.partition]
            end = copy.end if is_final else min(copy.end, moment.stable_ends[key.topic][key.partition])
            left_out = set(snapshot.left_out) if is_final else None
            if not await self._fill(key, copy, end, left_out):
                lost.append(key)
                return
            bounds = await self.topics.bounds(key)
            partitions[key.topic][key.partition] = copies.applied_to(copy, bounds.log_end)

        keys = [
            TopicPartition(name, number) for name, its in partitions.items() for number in range(len(its))
        ]
        await run_bounded(apply_partition, keys)
        topics = {
            name: replace(topic, partitions=tuple(partitions[name]))
            for name, topic in snapshot.topics.items()
        }
        return moment._replace(snapshot=replace(snapshot, topics=topics)), sorted(lost)

    async def complete_lineages(self, moment: Moment) -> list[str]:
        """Note where each copy has ended, once a final moment is applied. Returns what to tell operators."""
        topics = moment.snapshot.topics
        epochs = {}
        for name, topic in topics.items():
            for number in range(len(topic.partitions)):
                key = TopicPartition(name, number)
                epochs[key] = (await self.topics.bounds(key)).leader_epoch
        return await complete_lineages(self._connection, topics, epochs)

    async def _fill(
        self, key: TopicPartition, copy: PartitionCopy, end: int, left_out: Container[tuple[int, int]] | None
    ) -> bool:
        """Append what a log lacks up to `end`, and trim it as the source's. Returns False if it has lost
        records. `left_out` are the transactions to abort, in a final moment.
        """
        bounds = await self.topics.bounds(key)
        is_intact = True
        while True:
            if max(bounds.log_end, copy.log_start) < copies.applied_end(copy):
                is_intact = False
                if left_out is None:
                    return False
            if bounds.log_end >= end:
                break
            before = bounds
            bounds = await self._append_next(key, copy, end, left_out)
            if bounds.log_end == before.log_end:  # the next batch reaches beyond `end`
                break
        log_start = min(copy.log_start, bounds.log_end)
        if bounds.log_start < log_start:
            self.topics.note_bounds(key, await standby.trim(self._connection, key, log_start))
        return is_intact

    async def _append_next(
        self, key: TopicPartition, copy: PartitionCopy, end: int, left_out: Container[tuple[int, int]] | None
    ) -> Bounds:
        log_end = (await self.topics.bounds(key)).log_end
        piece = next((piece for piece in copies.staged_pieces(copy) if piece.end > log_end), None)
        if piece is None or piece.start > log_end:
            return await self.skip_to(key, end if piece is None else min(piece.start, end))
        if left_out:  # only this client knows which transactions those are
            return await self.append(key, parts_of(await self._staging.read_piece(piece), log_end, left_out))
        return await self._append_staged(key, log_end, piece, end)

    async def _append_staged(self, key: TopicPartition, log_end: int, piece: Piece, end: int) -> Bounds:
        offset = copies.staged_offset(piece)
        bounds = await standby.append_staged(self._connection, key, log_end, piece, offset=offset, end=end)
        return self.topics.note_bounds(key, bounds)

    async def skip_to(self, key: TopicPartition, offset: int) -> Bounds:
        """Let a log go on at a later offset, because the source has no records before that."""
        bounds = await self.topics.bounds(key)
        if bounds.log_end >= offset:
            return bounds
        if not bounds.log_end:  # a log that has had records would have to be deleted for that
            return self.topics.note_bounds(key, await restoring.begin(self._connection, key, offset))
        return await self.append(key, nothing_in(bounds.log_end, offset))

    async def append(self, key: TopicPartition, parts: Iterable[Part]) -> Bounds:
        """Append batches from this client. Raises BrokerNotReady if the log then ends elsewhere."""
        bounds = await self.topics.bounds(key)
        for part in parts:
            bounds = await restoring.append(self._connection, key, bounds.log_end, part.data)
            self.topics.note_bounds(key, bounds)
            if bounds.log_end != part.end:
                raise BrokerNotReady(
                    reason=f"{key.topic}-{key.partition} of the standby has got a new leader"
                )
        return bounds
