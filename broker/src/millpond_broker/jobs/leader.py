"""What the owner of jobs needs from a partition that this broker leads. It lasts for one leadership.

`service` makes a `PartitionJobs` when the partition's key index is there, and stops it when the leadership
ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from millpond._jobs.call import encode
from millpond._jobs.host import AGAIN_MS, JobOwner
from millpond._jobs.owner.change import Partition as Records
from millpond._jobs.owner.change import Write
from millpond._jobs.owner.commands import Answer, Command, Finish, decode_answer
from millpond._jobs.sizes import value_bytes_max_in
from millpond.wire.errors import BrokerNotReady, Outcome, TooManyKeys
from millpond.wire.partitioner import KEY_HASHES
from millpond_broker.core.keys.admission import KeyRules
from millpond_broker.jobs.lanes import Lanes, name_of_id
from millpond_broker.jobs.requests import Decide, Request, decode_answers
from millpond_broker.keys.leader import PartitionKeys
from millpond_broker.replication.pace import ReadingPace
from millpond_broker.storage.job_records import JobRecords, batch_of, changes_of
from millpond_broker.system import Clock


class PartitionJobs:
    """The jobs of one partition. Implements the owner's `Host`."""

    def __init__(
        self,
        keys: PartitionKeys,
        rules: KeyRules,
        lanes: Lanes,
        clock: Clock,
        *,
        new_id: Callable[[], bytes],
        ask: Callable[[Request], Awaitable[bytes]],
        pace: ReadingPace,
        on_finish: Callable[[Finish], None],
    ) -> None:
        """`ask` sends a request to the leader of its partition. `on_finish` is for the outcomes of attempts
        that the owner has accepted.
        """
        self.on_finish: Final = on_finish
        self.keys: Final = keys
        self.lanes: Final = lanes
        self.produce = lanes.produce
        self.find = lanes.find
        self.withdraw = lanes.withdraw
        self.discard = lanes.discard
        self.now_ms: Final = clock.now_ms
        self._partition = keys.partition
        self._rules = rules
        self._new_id = new_id
        self._ask = ask
        self._records = JobRecords(
            keys.index,
            keys.read_log,
            home=name_of_id(keys.partition.topic_id),
            value_bytes_max=self._value_bytes_max,
            may_reject=lanes.may_reject,
            log_start=lambda: keys.partition.leading()[0].log_start,
            is_cached=keys.partition.is_cached,
            is_local=self.is_local,
            no_room=self._no_room,
            check_space=keys.partition.check_space,
        )
        keys.unfinished_jobs = self._records.unfinished
        self.only_reads: Final = self._partition.options.read_only is not None
        """Whether the owner was started in a cluster that takes no writes, and so has no timers (rule M1)."""
        self.owner: Final = JobOwner(self, pace.rest)

    @property
    def fits_role(self) -> bool:
        """Whether the cluster's role still asks for the kind of owner that this is."""
        return self.only_reads == (self._partition.options.read_only is not None)

    def new_id(self) -> str:
        return self._new_id().hex()

    def _partition_of(self, key: str) -> int:
        return KEY_HASHES[self._rules.key_hash](key.encode(), self._rules.partitions)

    def is_local(self, key: str) -> bool:
        """Whether this partition decides the commands for a key."""
        return self._partition_of(key) == self._partition.name.partition

    def _value_bytes_max(self) -> int:
        return value_bytes_max_in(self._partition.options.record_bytes_max)

    def _no_room(self, share: float) -> TooManyKeys | None:
        """Return the error for a new key if the partition has this share of the keys that it may have."""
        rules = self._partition.options.keys or self._rules
        if self.keys.index.weight < share * rules.keys_max:
            return None
        return rules.too_many(self._partition.name)

    async def apply(self, change: Callable[[Records], Sequence[Write]]) -> asyncio.Future[None]:
        arrived_at = self.keys.current_end()
        if writes := change(self._records):
            if self._partition.options.read_only is not None:
                # Earlier writes for these commands may be in the log. Their senders ask again.
                raise BrokerNotReady(reason="the cluster has stopped taking writes", outcome=Outcome.UNKNOWN)
            now_ms = self.now_ms()
            # The owner begins their effects by itself, so its timer need not find these records.
            self._records.index.postponed_early = {
                version: now_ms + AGAIN_MS
                for version, write in enumerate(writes, arrived_at + 1)
                if write.effects
            }
            offset = self._partition.append_keys(batch_of(writes, now_ms), changes_of(writes, now_ms))
            self._records.appended(writes, offset)
            for version, write in enumerate(writes, offset + 1):
                if write.mark is None or write is writes[-1]:  # a result has no mark
                    self.keys.note_latest(version, write.value)
        return self.keys.committed(arrived_at)

    async def preload(self, version: int, size_bytes: int) -> None:
        await self._partition.preloader.wait(version - 1, size_bytes)
        self._records.note_brought(version)

    async def send(self, commands: Sequence[Command]) -> list[Answer]:
        """Have commands decided, with one request for each partition."""
        positions_by_partition: dict[int, list[int]] = {}
        for at, command in enumerate(commands):
            positions_by_partition.setdefault(self._partition_of(command.key), []).append(at)
        answers: dict[int, Answer] = {}
        for number, positions in positions_by_partition.items():
            request = Decide(self._partition.topic_id, number, [encode(commands[at]) for at in positions])
            encoded_answers = decode_answers(await self._ask(request))
            answers |= zip(positions, map(decode_answer, encoded_answers), strict=True)
        return [answers[at] for at in range(len(commands))]
