"""Releases revoked partitions: after their transaction, `on_revoke` and a last commit."""

from __future__ import annotations

from collections.abc import Callable

from millpond._core.consumer.member import CommitCallback, Partition
from millpond._core.consumer.share import Share
from millpond._runtime.tasks import Tasks
from millpond._transport.consumer.binding import Binding
from millpond._transport.consumer.callbacks import Callbacks
from millpond.wire.record import TopicPartition


class PartitionReleaser:
    """Releases the partitions that the group has revoked.

    `committed` receives the results of automatic commits. `changed` is called after partitions are released.
    """

    def __init__(
        self,
        share: Share,
        binding: Binding,
        callbacks: Callbacks,
        tasks: Tasks,
        *,
        committed: CommitCallback,
        changed: Callable[[], None],
    ) -> None:
        self.is_closing = False
        self._share = share
        self._binding = binding
        self._callbacks = callbacks
        self._tasks = tasks
        self._committed = committed
        self._changed = changed
        self._told: set[TopicPartition] = set()
        """Partitions for which `on_revoke` runs now."""

    def step(self) -> None:
        """Release the revoked partitions whose records the program is no longer processing."""
        if not self._share.free:
            return
        partitions = self._share.free
        self._share.free = []
        if self._callbacks.on_revoke is None and not self._binding.holds(partitions):
            self._callbacks.forget(self._keys_of(partitions))
            self._release(partitions)
        else:
            self._tasks.start(self._release_after_callback(partitions), "group-revoke")

    async def _release_after_callback(self, partitions: list[Partition]) -> None:
        cursors = {each: self._share.reading.get(each) for each in partitions}

        def left() -> list[Partition]:
            """Return the partitions, except those that were lost meanwhile, even if they were reassigned."""
            return [each for each in partitions if self._share.reading.get(each) is cursors[each]]

        await self._binding.wait_for_transaction(partitions)
        if self.is_closing:
            return
        keys = self._keys_of(left())
        self._told.update(keys)
        self._binding.revoking(left())
        await self._callbacks.revoke(keys)
        self._told.difference_update(keys)
        self._release(left())

    async def close(self, timeout: float | None, *, is_fenced: bool) -> None:
        """Call `on_revoke` for all partitions, or `on_lost` if fenced, before leaving the group."""
        self.is_closing = True
        keys = [key for key in self._keys_of([*self._share.reading]) if key not in self._told]
        if is_fenced:
            self._callbacks.lost(keys)
        self._binding.revoking([*self._share.reading], is_closing=True)
        await self._callbacks.close([] if is_fenced else keys, timeout)
        await self._binding.closing(timeout)

    def _keys_of(self, partitions: list[Partition]) -> list[TopicPartition]:
        return [self._share.reading[each].key for each in partitions if each in self._share.reading]

    def _release(self, partitions: list[Partition]) -> None:
        commits = self._binding.is_auto if self.is_closing else self._binding.commits_by_itself()
        self._share.release(partitions, self._committed if commits else None)
        self._changed()
