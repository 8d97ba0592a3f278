"""Releases the partitions that the group has revoked (rule G4).

Once no record of a partition is in hand, the order is: wait for a transaction that has its records, call
`on_revoke`, commit, and release. Call `step` whenever a partition may have become free.
"""

from __future__ import annotations

from collections.abc import Callable

from millpond._core.consumer.assignment import Assignment
from millpond._core.consumer.member import CommitCallback, Partition
from millpond._platform.background import Tasks
from millpond._transport.consumer.binding import Binding
from millpond._transport.consumer.callbacks import Callbacks
from millpond.wire.records.record import TopicPartition


class PartitionReleaser:
    """Releases the partitions that the group has revoked.

    `committed` receives the results of automatic commits. `changed` is called after partitions are released.
    """

    def __init__(
        self,
        assignment: Assignment,
        binding: Binding,
        callbacks: Callbacks,
        tasks: Tasks,
        *,
        committed: CommitCallback,
        changed: Callable[[], None],
    ) -> None:
        self.is_closing = False
        self._assignment = assignment
        self._binding = binding
        self._callbacks = callbacks
        self._tasks = tasks
        self._committed = committed
        self._changed = changed
        self._in_callback: set[TopicPartition] = set()
        """The partitions for which `on_revoke` is running. `close` does not call it for them again."""

    def step(self) -> None:
        """Release the revoked partitions whose records the program is no longer processing."""
        if not self._assignment.free:
            return
        partitions = self._assignment.free
        self._assignment.free = []
        if self._callbacks.on_revoke is None and not self._binding.holds(partitions):
            self._callbacks.forget(self._keys_of(partitions))
            self._release(partitions)
        else:
            self._tasks.start(self._release_after_callback(partitions), "group-revoke")

    async def _release_after_callback(self, partitions: list[Partition]) -> None:
        cursors = {partition: self._assignment.reading.get(partition) for partition in partitions}

        def still_held() -> list[Partition]:
            """Return the partitions, except those that were lost meanwhile, even if they were reassigned."""
            reading = self._assignment.reading
            return [partition for partition in partitions if reading.get(partition) is cursors[partition]]

        await self._binding.wait_for_transaction(partitions)
        if self.is_closing:
            return  # `close` makes the callback for all partitions
        keys = self._keys_of(still_held())
        self._in_callback.update(keys)
        self._binding.revoking(still_held())
        await self._callbacks.revoke(keys)
        self._in_callback.difference_update(keys)
        self._release(still_held())

    async def close(self, timeout: float | None, *, is_fenced: bool) -> None:
        """Call `on_revoke` for all partitions, or `on_lost` if fenced, before leaving the group."""
        self.is_closing = True
        keys = [key for key in self._keys_of([*self._assignment.reading]) if key not in self._in_callback]
        if is_fenced:
            self._callbacks.lost(keys)
        self._binding.revoking([*self._assignment.reading], is_closing=True)
        await self._callbacks.close([] if is_fenced else keys, timeout)
        await self._binding.closing(timeout)

    def _keys_of(self, partitions: list[Partition]) -> list[TopicPartition]:
        reading = self._assignment.reading
        return [reading[partition].key for partition in partitions if partition in reading]

    def _release(self, partitions: list[Partition]) -> None:
        on_result = self._committed if self._binding.is_auto else None
        self._assignment.release(partitions, on_result)
        self._changed()
