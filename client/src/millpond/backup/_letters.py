"""Finds the messages whose dead letters a moment has, although its queues' states may not say so (rule 60).

A letter is produced before its message is settled (rule Q9), and a state is read before the end of its
dead-letter topic. So two kinds of letters may belong to unsettled messages:

- the one batch that was on its way in the state, however long ago it has arrived;
- those that were produced while the moment was read.

No older letter counts, because an administrator may have reopened its message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress

from millpond._core.queue_topics import dead_letter, dead_letters_of, place_of
from millpond._transport.admin.ends import Logs, written_ends
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup import calls
from millpond._transport.backup.queue_states import LettersOnTheirWay
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.connection.connection import Connection
from millpond.backup._concurrency import SMALL_AT_ONCE, run_bounded
from millpond.backup._scope import Scope
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import CorruptBatch, MillpondError, OffsetOutOfRange
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.records.batch import decode_batch, parse_batch
from millpond.wire.records.header import Attributes, parse_header
from millpond.wire.records.record import TopicPartition

QueueKey = tuple[str, int, str]
"""A topic, a partition and a group."""


class LetterWatch:
    """Call `begin` before the states of queues are read, `end` after that, and then `dead_offsets`."""

    def __init__(self, connection: Connection, scope: Scope) -> None:
        self._connection = connection
        self._scope = scope
        self.starts: Logs = {}
        """The offsets of the dead-letter topics before the states were read."""
        self.ends: Logs = {}
        """Where those topics end in the moment. These ends are read before all others, so that the moment has
        each letter's message, and all that its handler has written.
        """
        self._arrived: dict[QueueKey, Sequence[int]] = {}
        """The messages of the batches that were on their way, and lie before the `ends`."""

    async def begin(self) -> None:
        """Note from where on letters are new."""
        self.starts = await self._scope.ask_readable(self._read_ends)

    async def end(self, on_their_way: Mapping[QueueKey, LettersOnTheirWay]) -> None:
        """Fix the moment's letters. If the states are read again, call this again."""
        self._arrived = {}

        async def look(queue: QueueKey) -> None:
            topic, _, _ = queue
            if await self._has_arrived(TopicPartition(topic + DEAD_LETTERS, 0), on_their_way[queue]):
                self._arrived[queue] = on_their_way[queue].offsets

        # A batch that arrives after this look lies behind the `starts`.
        await run_bounded(look, on_their_way, SMALL_AT_ONCE)
        self.ends = await self._scope.ask_readable(self._read_ends)

    async def dead_offsets(self) -> Mapping[QueueKey, Sequence[int]]:
        """Return the offsets of those messages. Raises the errors of reading records."""
        scope = self._scope
        found = defaultdict(list, {queue: [*offsets] for queue, offsets in self._arrived.items()})

        async def read(key: TopicPartition) -> None:
            # The copying comes to a loss or to damage too, and deals with it.
            with (
                suppress(Diverged, CorruptBatch),
                scope.outage.tolerated(key),
                scope.unless_deleted(key.topic),
            ):
                await self._read_new_letters(key, self.starts[key].high_watermark, found)

        await run_bounded(read, sorted(self.starts.keys() & self.ends.keys()), SMALL_AT_ONCE)
        return found

    async def _read_ends(self, readable: Sequence[OffsetQuestion]) -> Logs:
        names = {*dead_letters_of(self._scope.topics, self._connection.view.topics)}
        questions = [each for each in readable if each.topic.name in names and each.partition == 0]
        return await written_ends(self._connection, questions, self._connection.deadline(None))

    async def _has_arrived(self, key: TopicPartition, letters: LettersOnTheirWay) -> bool:
        scope = self._scope
        if scope.is_deleted(key.topic) or not scope.is_readable(key):
            return False
        with scope.outage.tolerated(key), scope.unless_deleted(key.topic):
            return await calls.has_arrived(self._connection, key, letters.producer_id, letters.sequence, None)
        return False

    async def _read_new_letters(
        self, key: TopicPartition, start: int, found: defaultdict[QueueKey, list[int]]
    ) -> None:
        connection = self._connection
        end = self.ends[key].high_watermark
        while start < end and not self._scope.is_deleted(key.topic):
            topic = calls.topic_of(connection, key.topic)
            try:
                async with RecordReader(
                    connection,
                    topic,
                    key.partition,
                    start=start,
                    end=end,
                    last_epoch=None,
                    is_uncommitted=True,
                ) as reader:
                    while (taken := await reader.next()) is not None:
                        for queue, offset in _origins(key, taken.data):
                            found[queue].append(offset)
            except OffsetOutOfRange as error:
                if error.log_start > start:  # the topic was trimmed meanwhile
                    start = error.log_start
                    continue
            return


def _origins(key: TopicPartition, batches: bytes) -> list[tuple[QueueKey, int]]:
    """Return the queue and the message's offset of each letter in these batches of a dead-letter topic."""
    origins = []
    at = 0
    while at < len(batches):
        header = parse_header(batches, at)
        batch = parse_batch(batches[at : at + header.size_bytes])
        at += header.size_bytes
        if header.attributes & (Attributes.TRANSACTIONAL | Attributes.CONTROL):
            continue  # no broker has written it
        try:
            records = decode_batch(batch).records(*key)
        except MillpondError:  # nor one that cannot be decoded
            continue
        for record in records:
            letter = dead_letter(record)
            place = None if letter is None else place_of(letter.id)
            if letter is None or place is None:
                continue
            source, offset = place
            if source.topic + DEAD_LETTERS == key.topic and offset < OFFSET_MAX:
                origins.append(((source.topic, source.partition, letter.group), offset))
    return origins
