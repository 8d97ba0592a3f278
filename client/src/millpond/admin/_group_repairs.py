"""The `client.admin` methods that pause a consumer group, and have it skip records (rules G12 and G14)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from millpond._core.backoff import Deadline
from millpond._core.mistaken_times import checked_offset
from millpond._transport.admin import groups as calls
from millpond._transport.admin.offsets import check_partition
from millpond._transport.connection.connection import Connection
from millpond.consumer import Consumer
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig, InvalidRequest


class GroupRepairs:
    """Methods that change a consumer group while its members run."""

    _connection: Connection

    async def pause_group(
        self,
        group: str,
        *,
        progress: Callable[[list[str]], object] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Stop delivering records to a consumer group's members until `resume_group` is called.

        The members keep running. Each finishes its current record or batch and gives up its partitions, as in
        a rebalance, and the call waits for that. Members that join later get no partitions either.

        Args:
            group: The name of the consumer group.
            progress: Called with the members that the call waits for, whenever those change.
            timeout: Seconds to wait. `None` waits until the group would have removed a member that hangs.

        Raises:
            UnknownGroup: The group does not exist.
            OperationTimeout: A member has not finished in time. If the error names one, the pause holds.
        """
        request = calls.PauseGroupRequest(group=group, pause=True)
        await calls.change_group(self._connection, "PauseGroup", request, timeout, progress)

    async def resume_group(self, group: str, *, timeout: Duration | None = None) -> None:
        """Resume a paused consumer group. For a group that is not paused, this does nothing.

        Args:
            group: The name of the consumer group.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownGroup: The group does not exist.
        """
        await calls.send_change(self._connection, "PauseGroup", calls.PauseGroupRequest(group=group), timeout)

    async def skip_record(
        self,
        group: str,
        topic: str,
        *,
        partition: int,
        offset: int,
        progress: Callable[[list[str]], object] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Have a consumer group leave out one record, now and after any reset.

        No other record is skipped, and the members keep running. The partition's reader finishes its current
        record or batch first, and the call waits for that. `describe_group` lists a group's skips, of which
        there can be 1,000. The caller needs permission to read the topic.

        Args:
            group: The name of the consumer group.
            topic: The record's topic.
            partition: The record's partition.
            offset: The record's offset.
            progress: Called with the members that the call waits for, whenever those change.
            timeout: Seconds to wait. `None` waits until the group would have removed a member that hangs.

        Raises:
            UnknownGroup: The group does not exist.
            InvalidRequest: There is no such record, the group does not read the topic, or its members are
                Kafka or Go clients, which cannot skip records.
            OperationTimeout: A member has not finished in time. If the error names one, the skip holds.
        """
        deadline = self._connection.deadline(timeout)
        record = await self._skipped_record(topic, partition, offset, deadline)
        record.timestamp = await self._timestamp_at(topic, partition, record.offset, deadline)
        request = calls.SkipRecordRequest(group=group, record=record)
        await calls.change_group(self._connection, "SkipRecord", request, timeout, progress)

    async def unskip_record(
        self,
        group: str,
        topic: str,
        *,
        partition: int,
        offset: int,
        progress: Callable[[list[str]], object] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Remove a skip, if there is one. A group that has passed the record gets it only after a reset.

        Args:
            group: The name of the consumer group.
            topic: The record's topic.
            partition: The record's partition.
            offset: The record's offset.
            progress: Called with the members that the call waits for, whenever those change.
            timeout: Seconds to wait. `None` waits until the group would have removed a member that hangs.

        Raises:
            UnknownGroup: The group does not exist.
        """
        record = await self._skipped_record(topic, partition, offset, self._connection.deadline(timeout))
        request = calls.SkipRecordRequest(group=group, record=record, undo=True)
        await calls.change_group(self._connection, "SkipRecord", request, timeout, progress)

    async def _skipped_record(
        self, topic: str, partition: int, offset: int, deadline: Deadline
    ) -> calls.SkippedRecord:
        if (offset := checked_offset(offset, "offset")) < 0:
            raise InvalidConfig(key="offset", reason=f"must be at least 0, not {offset}")
        view = await self._connection.topic(topic, deadline)
        check_partition(view, partition)
        return calls.SkippedRecord(topic_id=view.topic_id, partition=partition, offset=offset)

    async def _timestamp_at(self, topic: str, partition: int, offset: int, deadline: Deadline) -> int:
        async with Consumer[Any, Any](
            self._connection,
            topic,
            partitions=(partition,),
            start=offset,
            stop=offset + 1,
            on_bad_record="deliver",
            on_gap="warn",
            trouble_timeout=max(0.001, self._connection.left_s(deadline)),
        ) as consumer:
            record = await anext(consumer, None)
        if record is None:
            raise InvalidRequest(reason=f"{topic}-{partition} has no record at offset {offset}")
        return record.timestamp
