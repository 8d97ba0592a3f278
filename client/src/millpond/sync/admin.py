"""The synchronous admin client. Its methods run those of the asyncio admin client in the loop's thread.

`make docs` copies their docstrings here, for editors.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from millpond import admin as asyncio_admin
from millpond._runtime.loop_thread import LoopThread
from millpond.admin.events import ClusterEvent

T = TypeVar("T")
P = ParamSpec("P")


def _as_blocking(
    method: Callable[Concatenate[asyncio_admin.Admin, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Admin, P], T]:
    """Turn a method of the asyncio admin client into a blocking one."""

    @wraps(method)
    def call(self: Admin, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.run(partial(method, self._inner, *args, **kwargs))

    return call


class Admin:
    """The synchronous admin client, available as `client.admin`.

    It manages topics, groups, queues, brokers and permissions, and is thread-safe. Every method except
    `follow_events` takes a `timeout`.
    """

    def __init__(self, inner: asyncio_admin.Admin, thread: LoopThread) -> None:
        self._inner = inner
        self._thread = thread

    _cancel_scheduled = _as_blocking(asyncio_admin.Admin._cancel_scheduled)  # noqa: SLF001 - its blocking form

    create_topic = _as_blocking(asyncio_admin.Admin.create_topic)
    """Create a topic.

    This client can produce to the topic as soon as the call returns.

    Args:
        name: The topic name: 1 to 249 of the characters `a-z A-Z 0-9 . _ -`. The prefix `__` is reserved
            for internal topics.
        partitions: The number of partitions. None means 3. You can never remove partitions, and adding
            some later gives up the order of keys.
        replicas: The replication factor. None means the number of brokers, up to 3.
        min_insync: The minimum number of in-sync replicas that a partition needs to accept writes. None
            means a majority of the replicas.
        config: Topic settings by name, such as `retention_ms`. A value of None means no limit.
            `Admin.topic_settings` lists the available settings.
        exist_ok: Accept an existing topic that has at least `partitions`, and has or once had every other
            value that you pass. The topic is never changed. `"unchecked"` accepts any existing topic.
            Both work even for a client that has no permission to create it.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The description of the new or existing topic.

    Raises:
        TopicExists: The topic already exists, and `exist_ok` is false.
        InvalidTopicName: The name is invalid or reserved.
        NotEnoughBrokers: There are fewer brokers than replicas.
        InvalidConfig: A number or setting is invalid, or the existing topic has never had that value. The
            error names its key.

    Example:
        ```python
        topic = client.admin.create_topic(
            "clicks", partitions=2, config={"retention_ms": 86_400_000}, exist_ok=True
        )
        print(topic.name, len(topic.partitions), topic.config["retention_ms"])
        ```

        ```text
        clicks 2 86400000
        ```
    """
    delete_topic = _as_blocking(asyncio_admin.Admin.delete_topic)
    """Delete a topic and all its records.

    Its priority and dead-letter topics are deleted too, except for a dead-letter topic that you created
    yourself.

    Args:
        name: The name of an existing topic.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        InvalidRequest: The topic is the state of an app with unfinished jobs. Use `TaskAdmin.delete`.
    """
    describe_topic = _as_blocking(asyncio_admin.Admin.describe_topic)
    """Describe a topic, including the log offsets of its partitions and those of its priorities.

    The offsets come from the partition leaders. They are None for a partition that has no leader, or
    whose leader does not respond within five seconds.

    Args:
        name: The name of an existing topic.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.

    Example:
        ```python
        topic = client.admin.describe_topic("orders")
        for partition in topic.partitions:
            print(partition.partition, partition.log_start, partition.high_watermark)
        ```

        ```text
        0 0 3
        ```
    """
    list_topics = _as_blocking(asyncio_admin.Admin.list_topics)
    """List all topics, sorted by name.

    The descriptions have no log offsets. `Admin.describe_topic` fetches those for one topic.

    Args:
        internal: Include internal topics.
        timeout: Seconds to wait. None uses the client's timeout.
    """
    topic_settings = _as_blocking(asyncio_admin.Admin.topic_settings)
    """List the settings that a topic's `config` accepts, with their defaults."""
    alter_topic = _as_blocking(asyncio_admin.Admin.alter_topic)
    """Add partitions to a topic or change its settings.

    The change also applies to the topic's companion topics, such as its priority topics, and a task
    queue's retention to its rate topics. It is in effect on every running broker when the call returns.
    To change the replication factor, use `set_replicas`.

    Args:
        name: The name of an existing topic.
        partitions: The new total number of partitions. A multiple of the current number keeps the order
            of each key. None leaves it unchanged.
        config: The settings to change, by name. A value of None means no limit.
        unset: The names of the settings to reset to their defaults.
        min_insync: The minimum number of in-sync replicas that a partition needs to accept writes. None
            leaves it unchanged.
        reorder_keys: Add partitions or change `key_hash` even if the order of keyed records cannot be
            kept. A key's new records may then be read before its old ones.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The topic's description after the change.

    Raises:
        UnknownTopic: The topic does not exist.
        InvalidConfig: A setting is invalid, or is a retention that compaction would ignore.
        InvalidRequest: `partitions` is lower than the current number, or higher for a compacted topic. Or
            the change needs `reorder_keys`, or an ordered queue has unsettled messages.
        TypeError: `unset` is a string instead of a list of names.
    """
    give_up_damaged = _as_blocking(asyncio_admin.Admin.give_up_damaged)
    """Discard the batches that block a partition because they are corrupt on every replica.

    Later records keep their offsets. Consumers handle the lost records according to their `on_gap`
    setting.

    Args:
        name: The name of an existing topic.
        partition: The number of the blocked partition.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The ranges of lost offsets. The list is empty if no damage blocks the partition.

    Raises:
        InvalidRequest: A replica that may still have the batches is unavailable.
        UnknownTopic: The topic does not exist.
        UnknownPartition: The topic has no such partition.
    """
    trim_topic = _as_blocking(asyncio_admin.Admin.trim_topic)
    """Delete a topic's oldest records, up to an offset, a time or the end.

    Trimming stops at the first open transaction, and is durable when the call returns. A partition that
    already starts after `before` is unchanged. Without `partition`, a trim to a time or the end covers
    the topic's priorities. Dead letters and scheduled messages are not trimmed.

    Args:
        name: The name of an existing topic.
        before: The offset or `datetime` before which records are deleted, or `"end"` to delete them all.
        partition: The partition to trim. None trims all partitions.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The new log start offset of each partition of normal priority, by partition number.

    Raises:
        OffsetOutOfRange: The offset is past the high watermark of any of the partitions. Nothing is
            deleted.
        UnknownTopic: The topic does not exist.
        UnknownPartition: The topic has no such partition.
    """
    erase = _as_blocking(asyncio_admin.Admin.erase)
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
    compact_topic = _as_blocking(asyncio_admin.Admin.compact_topic)
    """Compact a topic immediately.

    Topics whose `cleanup_policy` is `"compact"` or `"both"` are also compacted automatically, once enough
    has been written. When this call returns, every in-sync replica has been compacted. A warning is
    logged for each other replica that was not.

    Args:
        name: The name of a compacted topic.
        dry_run: Change nothing, and return what the leaders would remove.
        partition: The partition to compact. None compacts all partitions.
        timeout: Seconds to wait. Compaction reads whole partitions, so it can take a long time.

    Returns:
        For each partition number, the `size_bytes` before compaction, the `removed_bytes` and the
        `removed_records`.

    Raises:
        InvalidRequest: The topic's `cleanup_policy` does not include compaction.
        UnknownTopic: The topic does not exist.
        UnknownPartition: The topic has no such partition.
    """
    reassign = _as_blocking(asyncio_admin.Admin.reassign)
    """Move partitions to other brokers, in all of the topic's priorities.

    New replicas are added first, and the old ones are removed once the new ones are in sync. Producers
    and consumers are not interrupted. To cancel a reassignment, reassign the partition to its original
    brokers: its `replicas` without those in `adding`.

    Args:
        name: The name of an existing topic.
        replicas: The new broker IDs for each partition number. The first broker is the preferred leader.
        wait: Return only when the reassignment is complete, instead of as soon as it has started.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The topic's description once the reassignment has started or, with `wait`, finished.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownPartition: The topic has no such partition.
        InvalidRequest: A list of brokers is empty, has duplicates, or names a broker that is not in the
            cluster.
        NotEnoughBrokers: A broker that would get a new replica is not running.
        OperationTimeout: With `wait`, the reassignment did not finish in time. It continues in the
            background.
    """
    balance = _as_blocking(asyncio_admin.Admin.balance)
    """Configure automatic balancing, and return its state.

    While balancing is on, the controller gives new brokers their share of the replicas, and rebuilds the
    replicas of brokers that stay down. Moves that have started continue when it is turned off. Without
    arguments, the call changes nothing.

    Args:
        on: Whether balancing is enabled. None leaves it unchanged.
        replace_after: Seconds that a broker must be down before its replicas are rebuilt on other
            brokers. None leaves it unchanged.
        throttle: The copy rate that all moves share, in bytes per second. New writes are replicated on
            top of it. None leaves it unchanged.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidConfig: `replace_after` or `throttle` is out of range.
    """
    rebalance = _as_blocking(asyncio_admin.Admin.rebalance)
    """Spread replicas and preferred leaders evenly across the running brokers.

    Each topic is spread evenly, and so are the totals per broker. A second call moves nothing. Producers
    and consumers are not interrupted.

    If the call is interrupted, the moves that have started continue under its throttle. Call it again to
    finish, or call `RebalanceAdmin.cancel_moves` to revert the moves in progress.

    Args:
        without: The IDs of brokers to move all replicas off, so that they can be stopped permanently.
            They stay marked as leaving until the next rebalance, and get no replicas of new topics.
        replicas: A new replication factor for every partition, including those that are added later.
            Where this changes a topic's factor, its `min_insync` becomes a majority of the replicas. None
            sets no new factor.
        throttle: The copy rate that all moves share, in bytes per second. New writes are replicated on
            top of it. It does not apply to topics with their own `catch_up_rate`. None sets no throttle,
            but the brokers' `limits.catch_up_bytes_per_second` always applies.
        at_once: The number of partitions to move concurrently.
        dry_run: Change nothing, and only return the planned moves.
        on_progress: Called with a `RebalanceProgress` about once per second.
        timeout: Seconds to wait. Moves that have started continue after a timeout.

    Returns:
        The moves, each with a `topic`, a `partition`, and the broker IDs `before` and `after`.

    Raises:
        InvalidRequest: Too few brokers would be left, a broker with replicas is neither running nor in
            `without`, or a move was cancelled. Also raised at the end if some partitions could not be
            moved because only stopped brokers have their records.
        InvalidConfig: `at_once` or `throttle` is too low.
        OperationTimeout: The moves did not finish in time.
    """
    set_replicas = _as_blocking(asyncio_admin.Admin.set_replicas)
    """Change the replication factor of one topic, including its priority and dead-letter topics.

    The call spreads the topic evenly across the brokers, and waits until the new replicas are in sync.
    Producers and consumers are not interrupted. If the call is interrupted, repeat it to finish.

    Args:
        name: The name of an existing topic.
        replicas: The new number of replicas per partition.
        min_insync: The new `min_insync`. None means a majority if the replication factor changes, and the
            current value otherwise. Unless it is lower than `replicas`, the topic rejects writes while
            any of its brokers restarts.
        throttle: The copy rate that all moves share, in bytes per second. New writes are replicated on
            top of it. It does not apply to topics with their own `catch_up_rate`. None sets no throttle,
            but the brokers' `limits.catch_up_bytes_per_second` always applies.
        dry_run: Change nothing, and only return the planned moves.
        on_progress: Called with a `RebalanceProgress` about once per second.
        timeout: Seconds to wait. Moves that have started continue after a timeout.

    Returns:
        The moves, each with a `topic`, a `partition`, and the broker IDs `before` and `after`.

    Raises:
        UnknownTopic: The topic does not exist.
        InvalidConfig: A number is out of range.
        InvalidRequest: The topic is internal, too few brokers are running, a broker with one of its
            replicas is not running, or a move was cancelled.
        OperationTimeout: The moves did not finish in time.
    """
    cancel_moves = _as_blocking(asyncio_admin.Admin.cancel_moves)
    """Cancel all reassignments in progress.

    The partitions keep their previous replicas. Afterwards, no broker is marked as leaving.

    Returns:
        The partitions whose reassignments were cancelled.
    """
    elect_leaders = _as_blocking(asyncio_admin.Admin.elect_leaders)
    """Move partition leadership back to the preferred leaders.

    The cluster also does this automatically, some time after a broker has rejoined.

    Args:
        topic: The topic whose leaders to elect. None means all topics.
        partitions: The partition numbers within `topic`. None means all partitions, and unless the
            election is `unclean`, those of its priorities.
        unclean: Instead, elect leaders for the partitions of `topic` that have none. Any running replica
            can be elected, and acknowledged records that it does not have are lost.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The new leader's broker ID for each partition whose leader changed.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownPartition: The topic has no such partition.
        TypeError: `partitions` or `unclean` is given without a `topic`.
    """
    drain = _as_blocking(asyncio_admin.Admin.drain)
    """Move partition leadership off a broker, for example before maintenance.

    The broker remains a follower. The preferred leaders change too; use `Admin.reassign` to restore them.

    Args:
        broker: The ID of the broker to drain.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        Two mappings from partition to leader ID: the partitions that were moved, and those that the
        broker still leads because no other replica is in sync.

    Raises:
        InvalidRequest: The broker is not a member of the cluster.
    """
    add_voter = _as_blocking(asyncio_admin.Admin.add_voter)
    """Make a broker a voter on the cluster's metadata.

    Voters are added one at a time. Adding an existing voter has no effect.

    Args:
        broker: The ID of a broker that is a member of the cluster.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The IDs of all voters.

    Raises:
        InvalidRequest: The broker is unreachable or cannot vote.
    """
    forget_broker = _as_blocking(asyncio_admin.Admin.forget_broker)
    """Remove a permanently stopped broker from the cluster, so that its ID can be reused.

    Args:
        broker: The ID of a stopped broker. Unless `lose_records` is set, it must hold no replicas and
            must not be a voter.
        lose_records: Abandon the data directory of any stopped broker. Records that no other broker has
            are lost. The broker can then rejoin with an empty directory.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The broker does not meet these conditions.
    """
    remove_voter = _as_blocking(asyncio_admin.Admin.remove_voter)
    """Remove a broker from the voters.

    The broker can remain in the cluster, but can never become a voter again with the same data directory.

    Args:
        broker: The ID of the voter, which does not have to be running.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The IDs of the remaining voters.

    Raises:
        InvalidRequest: Too few of the other voters are running to form a majority.
    """
    brokers = _as_blocking(asyncio_admin.Admin.brokers)
    """List all brokers, sorted by ID.

    The result is the view of the broker that responds; `Admin.status` also reports how old that view is.
    If all reachable brokers have older metadata than this client has already seen, the most recent of
    their views is used, and no broker is marked as the controller.
    """
    status = _as_blocking(asyncio_admin.Admin.status)
    """Describe the cluster's brokers and topics, and check which brokers respond.

    Every broker is queried, and has two seconds to respond. The result also says how old the information
    is.

    Args:
        brief: Omit the topics, and skip the other brokers if the first one to respond is in contact with
            the controller.
        topics: Include the topics. With False, they are omitted, but every broker is still queried.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        ClusterUnavailable: No broker responded.
    """
    measure = _as_blocking(asyncio_admin.Admin.measure)
    """Return current statistics for all topics, work queues, consumer groups and brokers.

    A broker that does not respond within four seconds is omitted, and `Figures.complete` is then false.
    Turn off the parts that you do not need.

    Args:
        topics: Include the topics.
        queues: Include the work queues and the failing tasks.
        groups: Include the consumer groups.
        timeout: Seconds to wait. None uses the client's timeout.
    """
    measure_demand = _as_blocking(asyncio_admin.Admin.measure_demand)
    """Return the demand of each work queue, even if it has no workers.

    Demand is the number of messages that are being processed or could start now. Divide it by one
    worker's concurrency to get the number of workers that could be busy.

    Args:
        prefix: Include only the queues whose topic name starts with this string.
        timeout: Seconds to wait. None uses the client's timeout.
    """
    events = _as_blocking(asyncio_admin.Admin.events)
    """Return the latest cluster events, oldest first.

    Each broker keeps up to 1,000 events in memory, and this call merges them. If no reachable broker has
    the events of some period, for example after all brokers have restarted, an event of the kind `"gap"`
    marks that period. The result includes only topics and groups that the caller may see.

    Args:
        topic: Include only this topic's partitions. None means all topics. Events about brokers are
            always included.
        limit: The maximum number of events.
        partitions_max: The maximum number of partitions listed in one event.
        timeout: Seconds to wait if no broker responds. None uses the client's timeout.

    Raises:
        ClusterUnavailable: No broker responded in time.
        InvalidRequest: `limit` or `partitions_max` is not a non-negative integer.
    """
    load = _as_blocking(asyncio_admin.Admin.load)
    """Return each broker's CPU usage, event loop lag and busiest clients.

    The call is cheap enough to poll.

    Args:
        timeout: Seconds to wait for the brokers, which are queried concurrently. Those that do not
            respond in time are listed in `ClusterLoad.silent`. An overloaded broker can take several
            seconds.
    """
    history = _as_blocking(asyncio_admin.Admin.history)
    """Return the last hour's statistics for the cluster, or for one topic, queue or consumer group.

    The result covers only what the caller has permission to see. Brokers keep the history in memory, so a
    broker's data from before its last start is missing.

    Args:
        topic: Limit the result to this topic. None means all topics.
        group: Limit the result to this consumer group or, with `topic`, this work queue. None means all
            groups.
        timeout: Seconds to wait. None uses the client's timeout.
    """
    scan_records = _as_blocking(asyncio_admin.Admin.scan_records)
    """Read the next page of records from a set of partitions, merged by timestamp.

    Within a page, each key keeps its order, also if its topic has grown to a multiple.

    Args:
        after: The cursor to continue from. Create the first with `millpond.admin.scans.cursor_of`, from
            the offset ranges to read, and get later ones from `Scan.rest`.
        backward: Read the newest records first.
        in_order: Keep these orders across pages too. Pages may then be shorter, and a scan slower.
        each: Maximum records per partition in one page.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        InvalidConfig: `after` is not a valid cursor, or `each` is below 1.
    """
    scan_queue = _as_blocking(asyncio_admin.Admin.scan_queue)
    """Read the next page of a queue's messages.

    Dead letters are returned newest first, and other messages oldest first. Messages written after a
    state's first page are omitted, so every scan ends.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        state: Scan only messages in this state. `None` scans all states, one after another.
        since: Only messages written (or dead-lettered) at or after this time: a timezone-aware
            `datetime`, or milliseconds since the Unix epoch.
        id: Scan only where the message with this ID can be. That includes the dead-letter topics, so the
            result may contain other dead letters too. The ID of a dead letter's own record, such as
            `emails.dlq-0-3`, narrows the scan to that record.
        keys: Only messages with one of these keys.
        oldest_first: Return dead letters oldest first too, so that a redrive by pages keeps their order.
        in_order: Keep the order of time across pages too. Pages may then be shorter, and a scan slower.
        after: The cursor from the previous page's `Scan.rest`. `None` starts a new scan.
        each: Maximum messages per partition in one page.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        InvalidConfig: `after` is not a cursor of this scan, or `state`, `id` or `each` is invalid.
    """
    blocked_keys = _as_blocking(asyncio_admin.Admin.blocked_keys)
    """List the blocked keys of an ordered queue, starting with the one whose first message is oldest.

    `paused_keys` lists the keys that `pause_queue` has paused.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        limit: The maximum number of keys to return.
        after: The offset to start at in each partition. To get the next page, pass the offset after the
            last one returned from each.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
    """
    change_messages = _as_blocking(asyncio_admin.Admin.change_messages)
    """Redrive or purge messages that a scan has found.

    Messages that the log has lost since the scan are skipped, even if new messages have taken their
    offsets.

    Args:
        group: The name of the queue's worker group.
        records: The `record` of each message, as the scan returned it.
        action: `"redrive"` to redeliver the messages, or `"purge"` to discard them.
        spare_redriven: When purging, skip dead letters that have been redriven since the scan.
        reorder_keys: When redriving, as in `redrive`.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        The number of messages that were changed.
    """
    scan_scheduled = _as_blocking(asyncio_admin.Admin.scan_scheduled)
    """Read scheduled messages page by page, ordered by due time.

    Args:
        topic: The name of an existing topic, or `None` for all topics that the caller may read.
        after: The cursor from the previous page's `Scan.rest`, or `None` for the first page.
        each: The maximum number of messages per broker in one page, capped at 1,000.
        values: Whether to include each message's value and headers.
        timeout: Seconds to wait. Defaults to the client's timeout.

    Returns:
        One page of messages. Its `rest` gives the cursor for the next page.

    Raises:
        UnknownTopic: The topic does not exist.
    """
    list_offsets = _as_blocking(asyncio_admin.Admin.list_offsets)
    """Return each partition's offset at its beginning, at its end, or at a given time.

    The end is the offset up to which records can be read: the high watermark, or the start of the first
    open transaction.

    Args:
        topic: The name of an existing topic.
        at: `"beginning"`, `"end"`, or a time, as a `datetime` or in milliseconds since 1970 (UTC). A time
            after the last record returns the end. A warning is logged if retention may have deleted
            records after that time.
        partitions: The partition numbers to query. None means all partitions, including those of the
            topic's priorities.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownPartition: The topic has no such partition.
    """
    list_groups = _as_blocking(asyncio_admin.Admin.list_groups)
    """List the consumer groups, sorted by name.

    During a failover, groups that have no coordinator are omitted.
    """
    describe_group = _as_blocking(asyncio_admin.Admin.describe_group)
    """Describe a consumer group's members, offsets and lag.

    Args:
        group: The name of the consumer group.
        partial: Omit the offsets of partitions without a leader, instead of waiting for one.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownGroup: The group does not exist.
    """
    reset_offsets = _as_blocking(asyncio_admin.Admin.reset_offsets)
    """Reset a consumer group's committed offsets in one topic.

    The members can keep running. Each finishes its current record or batch, which the call waits for, and
    continues at the new offsets. Its commit of that record has no effect, and its transaction aborts.

    Pass exactly one of `to` and `shift`. Offsets outside the log are
    clamped to its start or end. Without `partitions`, a reset to the beginning, the end or a time also
    covers the topic's priorities. So does `shift=0`, which only skips deleted records.

    Args:
        group: The name of the consumer group.
        topic: The name of an existing topic.
        to: The new position: an offset, a timezone-aware `datetime`, `"beginning"` or `"end"`.
        shift: The number of records to move forward by. A negative number moves back.
        partitions: The partitions to reset. `None` resets all of them.
        dry_run: Compute the new offsets without changing anything.
        progress: Called with the members that the call waits for, whenever those change.
        timeout: Seconds to wait. `None` waits until the group would have removed a member that hangs.

    Returns:
        The new offset of each partition.

    Raises:
        UnknownGroup: The group does not exist.
        UnknownTopic: The topic does not exist.
        OperationTimeout: A member has not finished in time. If the error names one, the reset holds.
        InvalidRequest: The time is in the future, the offset is past the end of every partition and
            looks like a timestamp, or the topic is internal.
    """
    pause_group = _as_blocking(asyncio_admin.Admin.pause_group)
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
    resume_group = _as_blocking(asyncio_admin.Admin.resume_group)
    """Resume a paused consumer group. For a group that is not paused, this does nothing.

    Args:
        group: The name of the consumer group.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownGroup: The group does not exist.
    """
    skip_record = _as_blocking(asyncio_admin.Admin.skip_record)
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
    unskip_record = _as_blocking(asyncio_admin.Admin.unskip_record)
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
    delete_group = _as_blocking(asyncio_admin.Admin.delete_group)
    """Delete a consumer group and its committed offsets.

    Args:
        group: The name of a consumer group that has no members.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownGroup: The group does not exist.
        GroupNotEmpty: The group has members.
    """
    identify = _as_blocking(asyncio_admin.Admin.identify)
    """Return the identity under which the brokers have authenticated this client."""
    create_token = _as_blocking(asyncio_admin.Admin.create_token)
    """Create an access token for a program or a person.

    A name can have several tokens, so that you can rotate them.

    Args:
        name: The principal that the token authenticates: 1 to 100 of the characters
            `a-z A-Z 0-9 @ . _ + -`.
        expires_in: Seconds until the token expires, up to 100 years. None means that it never expires.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The token. It cannot be retrieved later, because brokers store only its hash.

    Raises:
        InvalidRequest: The name is invalid, or `expires_in` is out of range.
    """
    list_tokens = _as_blocking(asyncio_admin.Admin.list_tokens)
    """List all tokens, sorted by name, including those that expired in the last 30 days."""
    revoke_token = _as_blocking(asyncio_admin.Admin.revoke_token)
    """Revoke an access token.

    Within three seconds, every broker rejects the token and has closed the streams that were opened with
    it.

    Args:
        token: The full token, or its ID.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The token does not exist.
    """
    create_user = _as_blocking(asyncio_admin.Admin.create_user)
    """Create a user who signs in with a password.

    Args:
        name: The user name, which is also the principal's name in access rules.
        password: The user's password. Brokers receive only the SCRAM keys needed to verify it.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The user already exists, or the name or password is not allowed.
    """
    set_password = _as_blocking(asyncio_admin.Admin.set_password)
    """Change a user's password, and close the streams that were opened with the old one.

    Args:
        name: The name of an existing user.
        password: The new password. Brokers receive only the SCRAM keys needed to verify it.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The user does not exist, or the password is empty, too long or has prohibited
            characters.
    """
    list_users = _as_blocking(asyncio_admin.Admin.list_users)
    """List the names of all users with passwords."""
    delete_user = _as_blocking(asyncio_admin.Admin.delete_user)
    """Delete a user, and close their open streams.

    Args:
        name: The name of an existing user.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The user does not exist.
    """
    add_issuer = _as_blocking(asyncio_admin.Admin.add_issuer)
    """Accept the JWTs that an identity provider signs for an audience.

    A token's principal is the issuer's name, a colon and the value of the `name_claim`, such as
    `corp:ann`. Each entry of the `groups_claim` becomes a group named `NAME:group:ENTRY`. Principals and
    groups have no permissions until a rule or role names them.

    Args:
        name: The issuer's name: up to 40 of the characters `a-z 0-9 -`, starting with a letter.
        url: The provider's URL, exactly as in its tokens' `iss` claim. It must use HTTPS, except on
            loopback. Leave it empty with `kubernetes`.
        audience: The audience that tokens must be issued for, in their `aud` claim.
        name_claim: The claim that holds the principal's name.
        groups_claim: The claim that lists the principal's groups. Empty means no groups.
        ca: The CA certificate used to verify the provider, as PEM text rather than a path. Empty uses the
            brokers' system trust store.
        kubernetes: Use the Kubernetes cluster in which the brokers run as the provider.
        no_console: Do not offer this issuer for signing in to the console.
        match_client_id: Accept a token without an `aud` claim if its `client_id` equals `audience`.
        replace: Overwrite an existing issuer that has this name and different settings.
        check: Fetch the provider's keys now, and reject the issuer if that fails.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: A setting is invalid, the keys cannot be fetched and `check` is true, or the
            issuer exists with different settings and `replace` is false.
    """
    list_issuers = _as_blocking(asyncio_admin.Admin.list_issuers)
    """List all issuers, sorted by name."""
    remove_issuer = _as_blocking(asyncio_admin.Admin.remove_issuer)
    """Remove an issuer, and close the connections and console sessions that it authenticated.

    The access rules for its principals are kept.

    Args:
        name: The name of an existing issuer.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The issuer does not exist.
    """
    list_queues = _as_blocking(asyncio_admin.Admin.list_queues)
    """List work queues, sorted by topic and group.

    A queue exists once its first worker has connected, or `alter_queue` has created it.

    Args:
        topic: List only this topic's queues. `None` lists those of all topics.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
    """
    alter_queue = _as_blocking(asyncio_admin.Admin.alter_queue)
    """Change a work queue's settings.

    Omitted settings are unchanged, and `None` restores a setting's default. The change applies to every
    message that brokers deliver after the call returns, so the client must be able to reach every running
    broker.

    If the queue does not exist, it is created, so you can configure it before its first worker connects.
    `QueueSettings` has the defaults and the edge cases of each setting.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        fallbacks: Lower-priority settings, such as a library's own defaults. A fallback is ignored if the
            queue already has a value other than the built-in default, or if `set_queue_defaults` has set
            one for its topic.
        timeout: Seconds to wait. `None` uses the client's timeout.
        retries: Seconds before each retry, as a list or a `Backoff`. An integer, such as 3, uses that
            many of the default delays.
        give_up_after: Seconds from a message's first delivery after which its next failure is final.
        rate: The rate limit for the whole group, in messages per second.
        lease: Seconds that a worker can be unresponsive before its messages are redelivered.
        ttl: Seconds after which a message expires and is settled without being delivered.
        depth: The number of unsettled messages at which sends to the topic raise `QueueFull`.
        depth_per_key: The same limit for each key. Requires `order="key"`.
        dead_letter: Whether to keep permanently failed messages as dead letters, or drop them.
        order: `"key"` processes messages in order per key, `"strict"` per partition, and `"none"` in any
            order.
        on_dead: In an ordered queue, `"skip"` continues with a key's next message after a permanent
            failure, and `"pause"` holds the key until you retry or skip the failed message.
        fair: Share workers fairly by `"key"` or by `"header:NAME"`. With `order`, both must be `"key"`.
        filter: An expression that selects the messages that the queue receives, such as
            `"header:type = order"`.
        webhook: A URL to notify when a message fails permanently. Requires `webhook_secret`.
        webhook_secret: The secret with which the webhook's receiver verifies the sender.
            `new_webhook_secret` generates one.

    Returns:
        The queue with its updated settings.

    Raises:
        UnknownTopic: The topic does not exist.
        InvalidConfig: A setting is invalid. The error names it.
        InvalidRequest: `group` is the name of a consumer group.
        OperationTimeout: The change was not confirmed in time. Repeat the call.
    """
    queue_defaults = _as_blocking(asyncio_admin.Admin.queue_defaults)
    """Return the default settings for new queues, keyed by topic name pattern."""
    set_queue_defaults = _as_blocking(asyncio_admin.Admin.set_queue_defaults)
    """Set the default settings for new queues on topics that match a pattern.

    The call replaces all earlier defaults for the pattern. With no settings, it removes the pattern.
    Existing queues are unchanged.

    Args:
        pattern: A topic name pattern, in which `*` matches any text. If several patterns match a topic,
            the longest wins.
        timeout: Seconds to wait. `None` uses the client's timeout.
        retries: Seconds before each retry, as a list or a `Backoff`. An integer, such as 3, uses that
            many of the default delays.
        give_up_after: Seconds from a message's first delivery after which its next failure is final.
        rate: The rate limit for the whole group, in messages per second.
        lease: Seconds that a worker can be unresponsive before its messages are redelivered.
        ttl: Seconds after which a message expires and is settled without being delivered.
        depth: The number of unsettled messages at which sends to the topic raise `QueueFull`.
        depth_per_key: The same limit for each key. Requires `order="key"`.
        dead_letter: Whether to keep permanently failed messages as dead letters, or drop them.
        order: `"key"` processes messages in order per key, `"strict"` per partition, and `"none"` in any
            order.
        on_dead: In an ordered queue, `"skip"` continues with a key's next message after a permanent
            failure, and `"pause"` holds the key until you retry or skip the failed message.
        fair: Share workers fairly by `"key"` or by `"header:NAME"`. With `order`, both must be `"key"`.
        filter: An expression that selects the messages that the queue receives, such as
            `"header:type = order"`.
        webhook: A URL to notify when a message fails permanently. Requires `webhook_secret`.
        webhook_secret: The secret with which the webhook's receiver verifies the sender.
            `new_webhook_secret` generates one.

    Raises:
        InvalidConfig: A setting is invalid. The error names it.
    """
    pause_queue = _as_blocking(asyncio_admin.Admin.pause_queue)
    """Stop delivering a queue's messages, or those of some keys, until `resume_queue` is called.

    Once the call returns, no broker delivers another such message. Workers finish the messages that they
    already hold.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        keys: Pause only these keys, which need not have messages yet. An empty list pauses nothing. The
            queue's own `order` must be `"key"`, and cannot change while keys are paused. A queue can
            have 250,000 paused keys of up to 1,024 bytes each. If a call with thousands of keys fails,
            some of them may be paused.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        InvalidRequest: The queue is not ordered by key, or the keys exceed a limit.
        OperationTimeout: The change was not confirmed in time. Repeat the call.
    """
    paused_keys = _as_blocking(asyncio_admin.Admin.paused_keys)
    """List the keys that `pause_queue` has paused, in byte order.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        keys: Check only these keys, and return those that are paused.
        after: Continue after this key, usually the last one of the previous page.
        limit: The maximum number of keys to return.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
    """
    resume_queue = _as_blocking(asyncio_admin.Admin.resume_queue)
    """Resume delivering the messages of a paused queue, or of some paused keys.

    The two kinds of pause are independent: resuming the queue leaves its keys paused, and the reverse.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        keys: Resume only these keys. An empty list resumes nothing. A key that a failed message holds
            with `on_dead="pause"` still waits for `retry_now` or `skip_message`.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        OperationTimeout: The change was not confirmed in time. Repeat the call.
    """
    list_scheduled = _as_blocking(asyncio_admin.Admin.list_scheduled)
    """List a topic's scheduled messages of all priorities, ordered by due time.

    Messages that are currently being sent are not listed.

    If the topic rejects a due message, for example because of its size, the message is set aside and an
    alert names the topic. A message that is waiting for space in the key index is retried every few
    seconds.

    Args:
        topic: The name of an existing topic.
        limit: The maximum number of messages to return, up to 10,000.
        values: Whether to include each message's value and headers.
        timeout: Seconds to wait. Defaults to the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
    """
    find_scheduled = _as_blocking(asyncio_admin.Admin.find_scheduled)
    """Look up a scheduled message by its ID.

    Args:
        topic: The topic that the message was scheduled for.
        id: The ID passed to `Producer.schedule`, or the generated one in `Scheduled.id`.
        timeout: Seconds to wait. Defaults to the client's timeout.

    Returns:
        The message, with its value and headers. `None` if it was cancelled, was never scheduled, or has
        already been written to its topic, where `find_message` can find it.

    Raises:
        UnknownTopic: The topic does not exist.
    """
    describe_queue = _as_blocking(asyncio_admin.Admin.describe_queue)
    """Count a queue's messages by state, and list its workers and blocked keys.

    The counts can be half a second old. In an ordered queue, messages blocked behind a failed one count
    as `waiting`.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        priority: Count only messages of this priority. `None` counts all priorities.
        keys: Restrict `ready`, `leased`, `waiting`, `dead`, `oldest_seconds`, `reasons`, `blocked` and
            `blocked_keys` to the present messages with these keys.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
    """
    delete_queue = _as_blocking(asyncio_admin.Admin.delete_queue)
    """Delete a queue's settings and its record of which messages are settled.

    The queue must have no workers. Messages and dead letters stay in their topics, and a worker that
    connects later starts from scratch.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        GroupNotEmpty: The queue has workers. The error names workers to stop first.
        InvalidRequest: The queue is a task queue, whose finished jobs would run again.
    """
    peek = _as_blocking(asyncio_admin.Admin.peek)
    """List a queue's messages without leasing them.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        state: List only messages in this state.
        since: Only messages written (or dead-lettered) at or after this time: a timezone-aware
            `datetime`, or milliseconds since the Unix epoch.
        reason: Only messages whose latest failure reason contains this text.
        keys: Only messages with one of these keys.
        limit: The maximum number of messages to return.
        after: The offset to start at in each partition. To get the next page, pass the offset after the
            last message returned from each.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        The first matches from each partition, sorted by timestamp.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
    """
    find_message = _as_blocking(asyncio_admin.Admin.find_message)
    """Look up a message and its state by key.

    The lookup covers all priorities and the dead letters. It finds any message whose send was
    acknowledged before the call, however long the queue is, even if the group has never had a worker. If
    several messages have the key, it takes the newest from each partition and prefers an unsettled one.

    In each partition, it covers the unsettled messages and the million before them, up to 16 million in
    total. From the first call on, leaders use four bytes of memory for each of these messages.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        key: The key that the message was sent with.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        The message and its state, or `None` if no message has the key.

    Raises:
        UnknownTopic: The topic does not exist.
    """
    cancel_message = _as_blocking(asyncio_admin.Admin.cancel_message)
    """Cancel a message by key, for this group only.

    This cancels the message that `find_message` returns. If no handler has started it, none ever will,
    even in a `replay`. If a handler is running, `message.is_cancelled` becomes true, an `async` handler
    is cancelled, and a pool process is killed.

    Just after a failover, it can take ten seconds to learn whether a worker holds the message.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        key: The key that the message was sent with.
        wait: Maximum seconds to wait for a running handler to stop.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        The outcome, or `None` if no message has the key.

    Raises:
        UnknownTopic: The topic does not exist.
    """
    trace = _as_blocking(asyncio_admin.Admin.trace)
    """Report where a message is and what it is waiting for.

    The result says whether the message is replicated and, for each consumer group and work queue, whether
    it was delivered, settled or dead-lettered. Groups that the caller lacks permission to see are
    omitted. A message that has expired, or that is older than a queue, shows as `"settled"` in that
    queue.

    Identify the message by `partition` and `offset`, by `key`, or by `id`. If it is a dead letter, the
    original message is traced.

    Args:
        topic: The name of the topic. Alternatively, pass only a message ID here, such as `emails-0-17`.
        partition: The message's partition. Requires `offset`.
        offset: The message's offset. Requires `partition`.
        key: Trace the newest message with this key.
        id: A message ID as workers see it, such as `emails-0-17`, or the ID of a scheduled message.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownPartition: The topic has no such partition.
        OffsetOutOfRange: No record has that offset yet.
        InvalidRequest: No message was found for the key or ID.
    """
    list_traces = _as_blocking(asyncio_admin.Admin.list_traces)
    """List recorded traces, newest first.

    Clients record traces if they connect with `tracing=`. Only the newest 200,000 spans are searched. If
    you pass several of `topic`, `partition` and `group`, a single span must match them all.

    Args:
        topic: Only traces that have a span for this topic.
        partition: Only traces that have a span for this partition.
        group: Only traces that have a span for this group.
        status: Only traces with this status.
        since: Only traces that started at or after this time: a timezone-aware `datetime`, or
            milliseconds since the Unix epoch. `None` means one hour ago.
        until: Only traces that started before this time, in the same form. `None` means no limit.
        limit: The maximum number of traces to return.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        InvalidRequest: `status` is unknown, or `limit` is below 1.
    """
    describe_trace = _as_blocking(asyncio_admin.Admin.describe_trace)
    """Return one recorded trace.

    Args:
        trace_id: The trace ID: 32 hexadecimal digits.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Raises:
        InvalidRequest: No such trace is stored.
    """
    trace_stats = _as_blocking(asyncio_admin.Admin.trace_stats)
    """Count recorded traces, and summarize their span durations by span name.

    Only the newest 200,000 spans are searched.

    Args:
        since: Only traces that started at or after this time: a timezone-aware `datetime`, or
            milliseconds since the Unix epoch. `None` means one hour ago.
        until: Only traces that started before this time, in the same form. `None` means no limit.
        topic: Only traces that have a span for this topic.
        timeout: Seconds to wait. `None` uses the client's timeout.
    """
    retry_now = _as_blocking(asyncio_admin.Admin.retry_now)
    """Retry a queue's failed messages immediately, skipping the rest of their retry delay.

    This covers all priorities. The attempt counts as one of a message's retries.

    In an ordered queue, and with `keys` or `id`, it also ends the delay of a message that was released.
    In an ordered queue it ends the wait for a token too.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        since: Only messages written at or after this time: a timezone-aware `datetime`, or milliseconds
            since the Unix epoch.
        reason: Only messages whose latest failure reason contains this text.
        keys: Only messages with one of these keys.
        id: Only the message with this ID, such as `emails-0-17`.
        dry_run: Count the messages without changing anything.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        The number of messages that were retried, or would be in a dry run.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        InvalidRequest: Nothing was retried, since a key is paused or waits for a slot.
        OperationTimeout: The call did not finish in time. Repeat it for the remaining messages.
    """
    replay = _as_blocking(asyncio_admin.Admin.replay)
    """Redeliver a queue's finished messages, starting from a point in time.

    This covers all priorities. It includes purged and dead-lettered messages, and those that a
    worker's `start` option skipped. Cancelled or unfinished messages and other groups are not affected.

    - Messages that are past their own or the queue's `ttl`, or that the queue's `filter` rejects, are
      neither replayed nor counted. The call reads the messages to find them.
    - A message that was purged in the middle of the backlog is skipped until the workers have passed it.
    - Replayed messages count towards the queue's `depth`, and can exceed it.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        since: Start from the first message sent at or after this time: a timezone-aware `datetime`, or
            milliseconds since the Unix epoch.
        until: Stop before the first message sent at or after this time.
        keys: Only messages with one of these keys. In an ordered queue they run in their order, before
            their keys' unfinished messages.
        reorder_keys: In an ordered queue, also replay the messages whose keys have moved to added
            partitions. They run concurrently with newer messages of their keys.
        dry_run: Count the messages without changing anything.
        timeout: Seconds to wait, not counting the time spent reading the messages. `None` uses the
            client's timeout.

    Returns:
        The number of messages that were replayed, or would be in a dry run.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        InvalidConfig: `until` is before `since`.
        InvalidRequest: The queue is a task queue, or some messages need `reorder_keys`.
        OperationTimeout: A timeout or failover interrupted the replay. The error names the partitions
            whose outcome is unknown. Repeating the call can run messages twice.
    """
    skip_message = _as_blocking(asyncio_admin.Admin.skip_message)
    """Turn a message that has failed with `on_dead="pause"` into a dead letter, so that its key
    continues.

    The call is safe to repeat, since it never skips the key's next message.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        id: The message's ID, as `blocked_keys` lists it.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        False if nothing was changed, because that message does not wait for an operator.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        InvalidConfig: `id` is not a message ID.
    """
    redrive = _as_blocking(asyncio_admin.Admin.redrive)
    """Redeliver dead letters to the queue's workers.

    Without filters, all of the queue's dead letters are redriven. Nothing is copied, and other groups do
    not receive them. A message that fails permanently again becomes a dead letter again. In an
    ordered queue, a redriven message takes its key's turn, before the key's newer messages. A call that
    has failed is safe to repeat.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        since: Only messages dead-lettered at or after this time: a timezone-aware `datetime`, or
            milliseconds since the Unix epoch.
        reason: Only messages whose latest failure reason contains this text.
        keys: Only messages with one of these keys.
        limit: The maximum number of messages to redrive. `None` means no limit.
        id: Only the message with this ID, such as `emails-0-17`.
        before: Only messages before these offsets, such as those that a dry run has counted. Other
            partitions are left out.
        reorder_keys: In an ordered queue, a message that has expired, that retention has deleted, or
            whose key has moved to an added partition makes the call wait for its key's running handler.
            With this option, it runs concurrently with its key's other messages instead.
        dry_run: Count the messages without changing anything.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        The number of messages that were redriven, or would be in a dry run.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        InvalidConfig: `id` is not a message ID, or `limit` is below 1.
        InvalidRequest: Some messages are jobs of tasks with the same `order` value. Nothing was redriven.
    """
    purge = _as_blocking(asyncio_admin.Admin.purge)
    """Discard a queue's messages by settling them unprocessed.

    The purge takes effect at one instant in each partition, so none of its messages is delivered
    afterwards. Handlers that are running finish. Other groups still receive the messages.

    Args:
        topic: The name of the queue's topic.
        group: The name of the queue's worker group.
        state: Purge only messages in this state. `None` purges every state except `"dead"`.
        since: Only messages written (or dead-lettered) at or after this time: a timezone-aware
            `datetime`, or milliseconds since the Unix epoch.
        reason: Only messages whose latest failure reason contains this text.
        keys: Only messages with one of these keys.
        limit: The maximum number of messages to purge. `None` means no limit.
        id: Only the message with this ID, such as `emails-0-17`.
        before: Only messages before these offsets, such as those that a dry run has counted. Other
            partitions are left out.
        dry_run: Count the messages without changing anything.
        timeout: Seconds to wait. `None` uses the client's timeout.

    Returns:
        The number of messages that were purged, or would be in a dry run.

    Raises:
        UnknownTopic: The topic does not exist.
        UnknownGroup: The topic has no queue for this group.
        InvalidConfig: `state` is unknown, `id` is not a message ID, or `limit` is below 1.
        InvalidRequest: The messages include a job of a task that later jobs with its `order` value wait
            for.
    """
    add_viewer = _as_blocking(asyncio_admin.Admin.add_viewer)
    """Grant read-only access to all topics, groups and jobs.

    For a member of a tenant, the access covers only that tenant.

    Args:
        subject: A principal's name, `role:NAME`, `tenant:NAME`, or `*` for everyone.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The rules, which are added together: `"view"` on `cluster`, `group:*` and `topic:*`.

    Raises:
        InvalidRequest: The subject is invalid, or the cluster has too many rules.
    """
    add_rule = _as_blocking(asyncio_admin.Admin.add_rule)
    """Grant a permission by adding an `AccessRule`.

    The rule is in effect on every running broker when the call returns. Adding an existing rule has no
    effect. A warning is logged if the subject matches nobody.

    Args:
        subject: A principal's name, `role:NAME`, `tenant:NAME`, or `*` for everyone.
        operation: The permission to grant. `"administer"` implies all the others.
        resource: `topic:NAME`, `group:NAME`, `cluster` or `mqtt:FILTER`. A name that ends in `*` matches
            all names with that prefix, and the `*` cannot be escaped. In an MQTT topic filter, `{name}`
            stands for the principal's name.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The rule is invalid, or the cluster has too many rules.
    """
    remove_rule = _as_blocking(asyncio_admin.Admin.remove_rule)
    """Remove an access rule.

    Principals that lose a permission are denied from then on, even on streams that are already open.

    Args:
        subject: The rule's subject, as `RightsAdmin.list_rules` shows it.
        operation: The permission that the rule grants.
        resource: The rule's resource, such as `topic:orders`.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The rule does not exist.
    """
    list_rules = _as_blocking(asyncio_admin.Admin.list_rules)
    """List all access rules, sorted by subject."""
    test_access = _as_blocking(asyncio_admin.Admin.test_access)
    """Check whether a principal may perform an operation, without performing it.

    Args:
        principal: The name of a token, user or client certificate.
        operation: The permission to check. Any permission on a topic or group allows `"describe"`.
        resource: The resource to check, such as `topic:orders`, `group:billing` or `cluster`.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The decision, with the rule that allows the operation or the reason for denying it.
    """
    add_members = _as_blocking(asyncio_admin.Admin.add_members)
    """Add principals to a role or tenant.

    Args:
        party: `role:NAME` or `tenant:NAME`. It is created if it does not exist.
        *principals: The names of the principals to add. A principal can belong to at most one tenant.
        adopt: Whether a new tenant takes over the existing topics and groups whose names have its prefix.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: A name is invalid, a principal already belongs to another tenant, or there would
            be too many members, roles or tenants. Also if a new tenant's prefix is in use.
    """
    remove_members = _as_blocking(asyncio_admin.Admin.remove_members)
    """Remove principals from a role or tenant.

    A role or tenant ceases to exist when its last member is removed, but a tenant's data is kept. A
    principal that leaves a tenant loses its own rules and its roles.

    Args:
        party: `role:NAME` or `tenant:NAME`.
        *principals: The names of the members to remove.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: `party` is invalid, a principal is not a member, or the removal would widen a
            principal's access. That happens if it has a token or password and, once it is outside its
            tenant, a rule for `*` would give it access to tenants.
    """
    list_members = _as_blocking(asyncio_admin.Admin.list_members)
    """Return the members of each role and tenant, keyed by `role:NAME` or `tenant:NAME`."""
    set_quota = _as_blocking(asyncio_admin.Admin.set_quota)
    """Set or remove quota limits for a principal or tenant.

    Limits that you omit are unchanged, and None removes a limit. `stored_bytes`, `topics`, `partitions`
    and `groups` are for tenants only, and an operation that would exceed them raises `QuotaExceeded`.
    Replicas do not count toward them.

    A scheduled message counts toward `write_rate` when it is scheduled, and toward `stored_bytes` once it
    is sent. Schemas are counted only when another one is registered, and never cause a send to fail.
    Topics that are created concurrently through several brokers can together exceed a limit.

    Args:
        subject: A principal's name, or `tenant:NAME`.
        write_rate: The maximum bytes written per second, per broker. Faster clients are throttled.
        read_rate: The maximum bytes read per second, per broker. Faster clients are throttled.
        connections: The maximum number of connections per broker. Further connections are refused.
        stored_bytes: The maximum bytes that the tenant stores in the cluster.
        topics: The maximum number of the tenant's topics in the cluster.
        partitions: The maximum number of the tenant's partitions in the cluster.
        groups: The maximum number of the tenant's groups per broker.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidConfig: A limit is invalid. The error names it.
        InvalidRequest: The subject is invalid, or the cluster has too many quotas.
    """
    describe_quotas = _as_blocking(asyncio_admin.Admin.describe_quotas)
    """Return the usage of every quota limit, sorted by subject."""
    register_schema = _as_blocking(asyncio_admin.Admin.register_schema)
    """Register a schema as the next version of a subject.

    If the subject already has the schema, nothing changes. Texts that differ only in how they spell a
    schema count as the same schema, and a schema has the same ID in all subjects.

    A schema can have up to 1 MiB and 100 references, whose names must match its `$ref` values. A subject
    can have up to 10,000 versions, and the registry holds up to 256 MiB.

    Args:
        subject: The name under which the versions are stored, such as `orders-value`.
        schema: A `Schema`. A JSON Schema can also be a string, a mapping, or a dataclass, Pydantic model
            or msgspec struct class.
        normalize: Store a new schema with sorted keys or, for Protobuf, in a standard layout.
        id: The ID to give the schema. Allowed only in `"IMPORT"` mode, which requires it.
        version: The version number to use, allowed only in `"IMPORT"` mode. None uses the next one.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The new version, or the existing one that has this schema.

    Raises:
        InvalidSchema: The schema is invalid, references a schema that does not exist, or exceeds a limit.
        IncompatibleSchema: The schema violates the subject's compatibility level.
        SchemaProtected: The subject's mode does not allow the registration.
    """
    find_schema = _as_blocking(asyncio_admin.Admin.find_schema)
    """Return the version of a subject that has a given schema.

    Args:
        subject: The subject to search.
        schema: A `Schema`. A JSON Schema can also be a string, a mapping, or a dataclass, Pydantic model
            or msgspec struct class.
        normalize: Normalize the schema before looking it up.
        deleted: Include soft-deleted versions.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        UnknownSchema: The subject does not exist, or does not have this schema.
    """
    check_schema = _as_blocking(asyncio_admin.Admin.check_schema)
    """Check whether a schema could be a subject's next version, without registering it.

    Args:
        subject: The subject to check against.
        schema: A `Schema`. A JSON Schema can also be a string, a mapping, or a dataclass, Pydantic model
            or msgspec struct class.
        version: Compare with this version only; 0 means the latest. None compares with the same versions
            as a registration would.
        normalize: Normalize the schema before checking it.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The reasons why the schema is incompatible, or an empty tuple if it is compatible.

    Raises:
        InvalidSchema: The schema is invalid, or references a schema that does not exist.
    """
    get_schema = _as_blocking(asyncio_admin.Admin.get_schema)
    """Return one version of a subject, including its schema.

    Args:
        subject: The name of an existing subject.
        version: The version number. 0 means the latest.
        deleted: Include soft-deleted versions.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        UnknownSchema: The subject or version does not exist.
    """
    get_schema_by_id = _as_blocking(asyncio_admin.Admin.get_schema_by_id)
    """Look up a schema by its ID.

    Args:
        id: The schema's ID, as in `SchemaVersion.id`.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The schema, and the subject versions that have it.

    Raises:
        UnknownSchema: No schema has this ID.
    """
    list_schemas = _as_blocking(asyncio_admin.Admin.list_schemas)
    """List the versions of one subject or of all subjects, without their schemas.

    Args:
        subject: The subject to list. None means all subjects.
        deleted: Include soft-deleted versions.
        using_version: Instead, list the versions that reference this version of `subject`.
        timeout: Seconds to wait. None uses the client's timeout.
    """
    delete_schema = _as_blocking(asyncio_admin.Admin.delete_schema)
    """Delete one version of a subject, or all its versions.

    The first deletion is a soft delete: the schema can still be read by its ID, so existing messages stay
    readable. To remove it permanently, delete it again with `permanent`.

    Args:
        subject: The name of an existing subject.
        version: The version to delete; 0 means the latest. None deletes all versions.
        permanent: Permanently remove versions that are already soft-deleted.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The numbers of the deleted versions.

    Raises:
        UnknownSchema: The subject or version does not exist.
        SchemaProtected: Another schema references the version, or the subject is read-only. Also raised
            for a repeated soft delete, and for a permanent delete without a soft delete first.
    """
    schema_settings = _as_blocking(asyncio_admin.Admin.schema_settings)
    """Return a subject's compatibility level and mode.

    Args:
        subject: The subject to describe. None returns the defaults for all subjects.
        timeout: Seconds to wait. None uses the client's timeout.
    """
    set_schema_settings = _as_blocking(asyncio_admin.Admin.set_schema_settings)
    """Change a subject's compatibility level or mode.

    For either setting, None leaves it unchanged and `""` unsets it.

    Args:
        subject: The subject to configure. None changes the defaults for all subjects.
        compatibility: `"BACKWARD"` (the registry's default), `"FORWARD"` or `"FULL"`, each optionally
            with the suffix `_TRANSITIVE`, or `"NONE"`.
        mode: `"READWRITE"`, `"READONLY"` or `"IMPORT"`.
        force: Allow switching to `"IMPORT"` even if schemas already exist.
        timeout: Seconds to wait. None uses the client's timeout.

    Returns:
        The settings after the change.

    Raises:
        InvalidRequest: The compatibility level or mode is unknown.
        SchemaProtected: Switching to `"IMPORT"` needs `force`, because schemas already exist.
    """
    list_transactions = _as_blocking(asyncio_admin.Admin.list_transactions)
    """List all transactional IDs, starting with the one whose transaction has been open longest."""
    abort_transaction = _as_blocking(asyncio_admin.Admin.abort_transaction)
    """Abort an open transaction to unblock consumers.

    The transaction's producer gets `TransactionAborted` when it commits, and can then begin a new
    transaction.

    Args:
        transactional_id: The ID under which the transaction is open.
        timeout: Seconds to wait. None uses the client's timeout.

    Raises:
        InvalidRequest: The transactional ID does not exist.
    """

    def follow_events(
        self, *, topic: str | None = None, limit: int = 0, partitions_max: int = 100
    ) -> Iterator[ClusterEvent]:
        """Yield cluster events as they happen, within about a second.

        The iterator keeps waiting during an outage.

        Args:
            topic: A topic name, to leave out the partitions of other topics.
            limit: The number of earlier events to yield first.
            partitions_max: The maximum number of partitions listed in one event.
        """
        events = self._inner.follow_events(topic=topic, limit=limit, partitions_max=partitions_max)

        async def next_event() -> ClusterEvent:
            return await anext(events)

        while True:
            yield self._thread.run(next_event)
