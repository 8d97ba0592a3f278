"""The `client.admin` methods for cluster-wide statistics, both current and for the last hour.

Each broker reports its *share*, the statistics of the partitions that it leads, and this module sums the
shares. The console and the command line's health check show the result.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from millpond._core import wording
from millpond._core.cluster_view import TopicView
from millpond._core.queue_topics import owner_of
from millpond._core.refusals import explain_refusal as explain_refusal  # noqa: PLC0414 - its public place
from millpond._transport.admin import activity as calls
from millpond._transport.admin.metadata import catch_up
from millpond.admin.groups import GroupAdmin, GroupListing
from millpond.admin.queues import QueueAdmin, QueueListing
from millpond.wire.activity import SHARES, STEP_MS, STEPS, percentile
from millpond.wire.durations import Duration
from millpond.wire.errors import MillpondError
from millpond.wire.failing import Slice, keeps_failing, streak_of
from millpond.wire.names import is_reserved_name

_QUEUE_BEHIND_SECONDS: Final = 300.0
_GROUP_BEHIND_SECONDS: Final = 60.0
_SUMMED: Final = ("records_in", "bytes_in", "bytes_out", "settled", "failed", "backlog", "dead", "lag")
"""The series of a `History` that are the sums of the brokers' shares."""
_MEANS: Final = {"write_ms": "writes", "wait_ms": "waits"}
"""Series that are means, each with the series that counts what it is a mean of."""
_PERCENTILES: Final = {
    f"{what}_p{rank}_ms": (f"{what}_ms", rank / 100) for what in ("write", "wait") for rank in (50, 99)
}
"""The series that are percentiles, each with the name of its histogram and its quantile."""


@dataclass(frozen=True, kw_only=True)
class TopicFigures:
    """The current statistics of one topic."""

    name: str
    owner: str
    """The parent topic if this is a companion, such as a priority topic. Otherwise, the topic's own name."""
    partitions: int
    replicas: int
    """The replication factor."""
    cleanup_policy: str
    messages: int
    """The number of records, without transaction markers and aborted records."""
    size_bytes: int
    """The topic's size, counting one replica per partition."""
    records_in: float
    """Records written per second."""
    offline: int
    """The number of partitions without a leader."""
    under_replicated: int
    """The number of partitions with a replica that is out of sync."""
    scheduled: int
    """The number of messages that are scheduled for the topic."""
    set_aside: int
    """The number of scheduled messages that are due, but that the topic rejects."""
    late_seconds: float
    """How long the earliest scheduled message has been due."""
    under_min_insync: int = 0
    """The number of partitions with fewer in-sync replicas than `min_insync`."""
    lacking: tuple[int, ...] = ()
    """The IDs of the brokers that the offline and under-replicated partitions are missing."""
    refused: Mapping[str, int] = field(default_factory=dict)
    """The number of rejected writes, by error code. A count resets after a minute without such a
    rejection.
    """
    is_estimate: bool = False
    """Whether `messages` may be too high, as it is after a compaction or an erasure."""


@dataclass(frozen=True, kw_only=True)
class QueueFailures:
    """The recent failures of a work queue whose attempts keep failing."""

    failed: int
    """A lower bound on the number of failed attempts."""
    seconds: float
    """The time span that `failed` covers."""
    error: str
    """The latest failure reason. Empty if there is none, or if the caller has no permission to see it."""


@dataclass(frozen=True, kw_only=True)
class QueueFigures:
    """The current statistics of one work queue, with the same counts as `QueueDescription`."""

    topic: str
    group: str
    ready: int
    """The number of messages that are ready for delivery."""
    leased: int
    """The number of messages that workers hold."""
    waiting: int
    """The number of messages that are waiting for their next attempt."""
    dead: int
    """The number of dead letters that have been neither settled nor redriven."""
    workers: int
    paused: bool
    oldest_seconds: float
    """The age of the oldest unsettled message, or 0 if there is none."""
    full: int
    """The number of partitions that deliver no new messages because 10,000 are already in flight."""
    reason: str
    """The most frequent failure reason so far. It also counts messages that were since retried or purged."""
    depth: int | None = None
    """The number of unsettled messages at which the queue rejects new ones. None means no limit."""
    processes: tuple[str, ...] = ()
    """The names of the worker processes, each of which may serve several queues."""
    unjudged: int = 0
    """How many of the `ready` and `waiting` messages the queue's filter may still reject."""
    failing: QueueFailures | None = None
    """The recent failures while most attempts fail, and None otherwise. Failures in task queues are reported
    in `Figures.failing` instead.
    """
    blocked_keys: int = 0
    """The number of keys whose first message is waiting for a retry, a delay, a limit or an operator."""
    paused_keys: int = 0
    """The number of keys that `pause_queue` has paused."""

    @property
    def has_stuck_keys(self) -> bool:
        """Whether keys are blocked, and the backlog is over five minutes old."""
        return self.blocked_keys > 0 and self.oldest_seconds >= _QUEUE_BEHIND_SECONDS

    @property
    def is_behind(self) -> bool:
        """Whether the backlog is over five minutes old, and is mostly waiting for workers, not retries."""
        return self.ready > self.waiting and self.oldest_seconds >= _QUEUE_BEHIND_SECONDS

    @property
    def is_at_depth(self) -> bool:
        """Whether the queue has reached its limit of unsettled messages, and so rejects new ones."""
        unsettled = self.ready - self.unjudged + self.leased + self.waiting
        return self.depth is not None and unsettled >= self.depth


@dataclass(frozen=True, kw_only=True)
class GroupFigures:
    """The current statistics of one consumer group.

    The lag is a few seconds old, and is None until it has first been measured.
    """

    group: str
    state: str
    """`"paused"`, `"empty"`, `"rebalancing"` or `"stable"`."""
    members: int
    stuck: int
    """The number of live members that have committed nothing for a minute while their lag grows."""
    topics: tuple[str, ...]
    lag_records: int | None
    """The number of records that the group has not committed."""
    lag_seconds: float | None
    """How long the oldest record has waited that the group has not committed."""
    complete: bool = True
    """False if the lag omits partitions whose leaders did not respond."""
    is_estimate: bool = False
    """Whether `lag_records` may include records that a compaction or an erasure has removed."""
    stuck_partitions: int = 0
    """The number of partitions that wait at a record on which a member has failed."""

    @property
    def is_behind(self) -> bool:
        """Whether the oldest record that the group has not committed is over a minute old."""
        return bool(self.lag_records) and (self.lag_seconds or 0) >= _GROUP_BEHIND_SECONDS


@dataclass(frozen=True, kw_only=True)
class FailingTask:
    """A task whose attempts keep failing."""

    topic: str
    """The state topic of the task's app."""
    task: str
    failed: int
    """A lower bound on the number of failed attempts."""
    seconds: float
    """The time span that `failed` covers."""
    error: str
    """The latest error. Empty if the caller has no permission to see the app's jobs."""


@dataclass(frozen=True, kw_only=True)
class TaskFailures:
    """The failure rate of one task over the last hour."""

    topic: str
    """The state topic of the task's app."""
    task: str
    values: list[float | None]
    """Failed attempts per second, for each of the `times` of a `History`. None means no data."""


@dataclass(frozen=True, kw_only=True)
class BrokerFigures:
    """The partition counts and disk usage of one broker.

    The sizes are None if the caller has no permission to read the cluster, or if the broker did not respond.
    """

    leaders: int
    """The number of partitions that the broker leads."""
    replicas: int
    """The number of replicas that the broker holds."""
    size_bytes: int | None
    """The total size of those replicas."""
    disk_free_bytes: int | None


@dataclass(frozen=True, kw_only=True)
class Figures:
    """The current statistics of everything that the caller has permission to see."""

    topics: tuple[TopicFigures, ...]
    queues: tuple[QueueFigures, ...]
    groups: tuple[GroupFigures, ...]
    brokers: Mapping[int, BrokerFigures]
    """The statistics of each broker, by broker ID."""
    complete: bool
    """False if some broker did not report its part, in which case totals may be too low."""
    failing: tuple[FailingTask, ...] = ()
    """The tasks that keep failing, most failures first. Empty unless the queues were measured."""


@dataclass(frozen=True, kw_only=True)
class History:
    """Time series of statistics for the last hour.

    `series` has these keys:

    - `records_in`, `bytes_in`, `bytes_out`: Throughput, per second.
    - `settled`, `failed`: Settled messages and failed attempts in work queues, per second.
    - `backlog`, `dead`: The number of unsettled messages and of dead letters in work queues.
    - `lag`: The number of records that consumer groups have not committed.
    - `write_ms`: The mean time until a batch is acknowledged.
    - `wait_ms`: The mean time from sending a message until its delivery to a worker. It covers only messages
      that no handler has started before.
    - `write_p50_ms`, `write_p99_ms`, `wait_p50_ms`, `wait_p99_ms`: Percentiles of those two times, estimated
      from histogram buckets.
    """

    step_seconds: int
    """The interval between data points."""
    times: list[int]
    """The time of each data point, in milliseconds since 1970."""
    series: dict[str, list[float | None]]
    """The series by name, each with one value for each of `times`. None means no data."""
    complete: bool
    """False if some broker did not report all of its part."""
    partial: list[bool] = field(default_factory=list)
    """For each of `times`, whether data is missing from a broker that is down or has since restarted, or from
    partitions or queues that could not be read. Counts and rates are then too low.
    """
    failures: list[TaskFailures] = field(default_factory=list)
    """The tasks with failed attempts, most failures first. For the tasks of one app, request the history of
    its state topic, `tasks.APP.state`.
    """


class ActivityAdmin(GroupAdmin, QueueAdmin):
    """The `client.admin` methods that measure the whole cluster, with one request to each broker."""

    async def measure(
        self,
        *,
        topics: bool = True,
        queues: bool = True,
        groups: bool = True,
        timeout: Duration | None = None,
    ) -> Figures:
        """Return current statistics for all topics, work queues, consumer groups and brokers.

        A broker that does not respond within four seconds is omitted, and `Figures.complete` is then false.
        Turn off the parts that you do not need.

        Args:
            topics: Include the topics.
            queues: Include the work queues and the failing tasks.
            groups: Include the consumer groups.
            timeout: Seconds to wait. None uses the client's timeout.
        """
        connection = self._connection
        deadline = connection.deadline(timeout)
        await catch_up(connection, deadline)
        listed = await self.list_queues(timeout=connection.left_s(deadline)) if queues else []
        answers, is_complete = await calls.measure(
            connection, deadline, topics=topics, queues=queues, groups=groups
        )
        of_topics = defaultdict(list)
        of_queues = defaultdict(list)
        of_groups = dict[str, Any]()
        for answer in answers.values():
            for topic in answer.of_topics:
                of_topics[topic.topic].append(topic)
            for queue in answer.of_queues:
                of_queues[queue.topic, queue.group].append(queue)
            of_groups |= {group.group: group for group in answer.of_groups}
        known = connection.view.topics
        consumers = []
        try:
            if groups:
                consumers = await self.list_groups(
                    timeout=min(calls.BROKER_SECONDS, connection.left_s(deadline))
                )
        except MillpondError as error:  # a group coordinator is unavailable
            if not (error.retriable or isinstance(error, TimeoutError)):
                raise
            is_complete = False
        names = sorted(name for name in known if not is_reserved_name(name)) if topics else ()
        # Nobody reports the share of a partition without a leader.
        is_led = all(each.leader is not None for topic in known.values() for each in topic.partitions)
        now_ms = max((answer.now_ms for answer in answers.values()), default=0)
        queue_figures = tuple(
            _queue_figures(each, of_queues[each.topic, each.group], now_ms) for each in listed
        )
        group_figures = tuple(_group_figures(each, of_groups.get(each.group), known) for each in consumers)
        return Figures(
            topics=tuple(
                _topic_figures(known[name], owner_of(name, known), of_topics[name]) for name in names
            ),
            queues=queue_figures,
            groups=group_figures,
            brokers=_broker_figures(list(connection.view.brokers), known, answers),
            complete=is_complete and is_led and all(each.complete for each in group_figures),
            failing=_failing_tasks(list(answers.values()), queue_figures, now_ms),
        )

    async def history(
        self, topic: str | None = None, group: str | None = None, *, timeout: Duration | None = None
    ) -> History:
        """Return the last hour's statistics for the cluster, or for one topic, queue or consumer group.

        The result covers only what the caller has permission to see. Brokers keep the history in memory, so a
        broker's data from before its last start is missing.

        Args:
            topic: Limit the result to this topic. None means all topics.
            group: Limit the result to this consumer group or, with `topic`, this work queue. None means all
                groups.
            timeout: Seconds to wait. None uses the client's timeout.
        """
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        answers, is_complete = await calls.read_history(self._connection, topic or "", group or "", deadline)
        return _history_of(list(answers.values()), is_complete=is_complete)


def duration_in_words(seconds: float) -> str:
    """Format a duration as the console does, such as `"45 seconds"` or `"2.5 days"`.

    Args:
        seconds: The duration, which is rounded for display.
    """
    return wording.duration(seconds)


def _history_of(answers: Sequence[Any], *, is_complete: bool) -> History:
    """Add up the shares of the brokers."""
    sums: dict[int, defaultdict[str, float]] = {}
    # For each step of time: how many brokers have reported it, and how many shares make up the whole.
    given: Counter[int] = Counter()
    needed: defaultdict[int, float] = defaultdict(float)
    for answer in answers:
        given.update(answer.steps)
        for name, series in answer.series.items():
            for step, value in zip(answer.steps, series.values, strict=True):
                if name == SHARES:
                    needed[step] = max(needed[step], value)
                else:
                    sums.setdefault(step, defaultdict(float))[name] += value
    for step in given:
        sums.setdefault(step, defaultdict(float))
    # End with the last step that all brokers have begun. A later one would look like a dip.
    last = min((answer.steps[-1] for answer in answers if answer.steps), default=None)
    steps = range(0) if last is None else range(last - STEPS + 1, last + 1)
    return History(
        step_seconds=STEP_MS // 1000,
        times=[step * STEP_MS for step in steps],
        series={
            name: [_value(name, sums.get(step)) for step in steps]
            for name in (*_SUMMED, *_MEANS, *_PERCENTILES)
        },
        complete=is_complete,
        # A step also needs the share of each broker that was there at the end of the step before it.
        partial=[0 < given[step] < max(needed[step - 1], needed[step]) for step in steps],
        failures=_task_failures(answers, steps),
    )


def _task_failures(answers: Sequence[Any], steps: range) -> list[TaskFailures]:
    """Add up the brokers' series of each task."""
    measured = {step for answer in answers for step in answer.steps}
    sums: defaultdict[tuple[str, str], defaultdict[int, float]] = defaultdict(lambda: defaultdict(float))
    for answer in answers:
        for series in answer.of_tasks:
            for step, value in zip(answer.steps, series.values, strict=True):
                sums[series.topic, series.task][step] += value
    return [
        TaskFailures(
            topic=topic,
            task=task,
            values=[round(by_step[step], 3) if step in measured else None for step in steps],
        )
        for (topic, task), by_step in sorted(sums.items(), key=lambda it: (-sum(it[1].values()), it[0]))
    ]


def _failing_tasks(
    answers: Sequence[Any], queues: Sequence[QueueFigures], now_ms: int
) -> tuple[FailingTask, ...]:
    """Add up the brokers' shares of each task's attempts, and return the tasks that keep failing."""
    shares_by_task = defaultdict(list)
    for answer in answers:
        for share in answer.of_tasks:
            shares_by_task[share.topic, share.task].append(share)
    with_jobs = [queue.topic for queue in queues if queue.ready or queue.leased or queue.waiting]
    failing = []
    for (topic, task), shares in shares_by_task.items():
        streak = streak_of(_slices_of(shares), now_ms)
        queue_prefix = f"{topic.removesuffix('state')}queue-"
        has_jobs = streak.failed > 0 and any(name.startswith(queue_prefix) for name in with_jobs)
        if keeps_failing(streak, now_ms, has_jobs=has_jobs):
            seconds = (streak.last_ms - streak.first_ms) / 1000
            failing.append(
                FailingTask(
                    topic=topic, task=task, failed=streak.failed, seconds=seconds, error=_latest_error(shares)
                )
            )
    return tuple(sorted(failing, key=lambda each: (-each.failed, each.topic, each.task)))


def _queue_failures(shares: Sequence[Any], now_ms: int) -> QueueFailures | None:
    """Add up the brokers' shares of a queue's attempts. Return None unless the queue keeps failing."""
    streak = streak_of(_slices_of(shares), now_ms, has_backlog=any(each.ready for each in shares))
    has_messages = any(each.ready or each.leased or each.waiting for each in shares)
    if not keeps_failing(streak, now_ms, has_jobs=has_messages):
        return None
    seconds = (streak.last_ms - streak.first_ms) / 1000
    return QueueFailures(failed=streak.failed, seconds=seconds, error=_latest_error(shares))


def _slices_of(shares: Sequence[Any]) -> list[Slice]:
    return [Slice(each.number, each.done, each.failed) for share in shares for each in share.slices]


def _latest_error(shares: Sequence[Any]) -> str:
    latest = max(shares, key=lambda it: max((at.number for at in it.slices if at.failed), default=0))
    return str(latest.error)


def _value(name: str, sums: Mapping[str, float] | None) -> float | None:
    """Return the value of one series in one step, from the sums of that step. None if there is no data."""
    if sums is None:
        return None
    if name in _PERCENTILES:
        histogram, share = _PERCENTILES[name]
        return None if (found := percentile(histogram, sums, share)) is None else round(found, 3)
    if name not in _MEANS:
        return round(max(0.0, sums[name]), 3)
    return round(sums[name] / count, 3) if (count := sums[_MEANS[name]]) else None


def _topic_figures(topic: TopicView, owner: str, shares: Sequence[Any]) -> TopicFigures:
    led = [each for each in topic.partitions if each.leader is not None]
    lacking = {at for each in led for at in each.replicas if at not in (*each.isr, *each.adding)}
    lacking.update(at for each in topic.partitions if each.leader is None for at in each.replicas)
    return TopicFigures(
        name=topic.name,
        owner=owner,
        partitions=len(topic.partitions),
        replicas=topic.replicas,
        cleanup_policy=topic.config.get("cleanup_policy", "delete"),
        messages=sum(each.messages for each in shares),
        is_estimate=topic.has_gaps or any(each.is_estimate for each in shares),
        size_bytes=sum(each.size_bytes for each in shares),
        records_in=round(sum(each.records_in for each in shares), 3),
        offline=len(topic.partitions) - len(led),
        under_replicated=sum(not {*each.isr, *each.adding}.issuperset(each.replicas) for each in led),
        scheduled=sum(each.scheduled for each in shares),
        set_aside=sum(each.set_aside for each in shares),
        late_seconds=max((each.late_ms for each in shares), default=0) / 1000,
        under_min_insync=sum(len(each.isr) < min(topic.min_insync, len(each.replicas)) for each in led),
        lacking=tuple(sorted(lacking)),
        refused=dict(sum((Counter(dict(each.refused)) for each in shares), Counter[str]())),
    )


def _queue_figures(queue: QueueListing, shares: Sequence[Any], now_ms: int) -> QueueFigures:
    reasons: Counter[str] = Counter()
    for each in shares:
        reasons.update(each.reasons)
    dead = sum(each.dead for each in shares)
    # `dead` still counts dead letters that were deleted from their topic, or that were retried or purged on a
    # broker whose share is missing. `dead_max` counts neither.
    is_trimmed = any(each.has_deleted_letters for each in shares)
    if is_trimmed or queue.settings.dead_letter:
        dead = min(dead, sum(each.dead_max for each in shares))
    return QueueFigures(
        topic=queue.topic,
        group=queue.group,
        ready=sum(each.ready for each in shares),
        unjudged=sum(each.unjudged for each in shares),
        leased=sum(each.leased for each in shares),
        waiting=sum(each.waiting for each in shares),
        dead=max(0, dead),
        workers=max((each.workers for each in shares), default=0),
        paused=queue.settings.paused,
        oldest_seconds=max((each.oldest_ms for each in shares), default=0) / 1000,
        full=sum(each.full for each in shares),
        reason=next((text for text, _ in reasons.most_common() if text != "other"), ""),
        depth=queue.settings.depth,
        processes=tuple(sorted({name for each in shares for name in each.processes})),
        failing=_queue_failures(shares, now_ms),
        blocked_keys=sum(each.blocked_keys for each in shares),
        paused_keys=queue.settings.paused_keys,
    )


def _group_figures(group: GroupListing, measured: Any, known: Mapping[str, TopicView]) -> GroupFigures:
    topics = () if measured is None else tuple(measured.topics)
    return GroupFigures(
        group=group.group,
        state=group.state,
        members=group.members,
        stuck=0 if measured is None else measured.stuck,
        stuck_partitions=0 if measured is None else measured.stuck_partitions,
        topics=topics,
        is_estimate=any(known[name].has_gaps for name in topics if name in known),
        lag_records=None if measured is None else measured.lag_records,
        lag_seconds=None if measured is None else measured.lag_ms / 1000,
        complete=measured is None or not measured.incomplete,
    )


def _broker_figures(
    brokers: Sequence[int], topics: Mapping[str, TopicView], answers: Mapping[int, Any]
) -> dict[int, BrokerFigures]:
    partitions = [each for topic in topics.values() for each in topic.partitions]
    leaders = Counter(each.leader for each in partitions)
    replicas = Counter(broker for each in partitions for broker in each.replicas)

    def told(broker: int, name: str) -> int | None:
        answer = answers.get(broker)
        return getattr(answer, name) if answer is not None and answer.HasField(name) else None

    return {
        broker: BrokerFigures(
            leaders=leaders[broker],
            replicas=replicas[broker],
            size_bytes=told(broker, "size_bytes"),
            disk_free_bytes=told(broker, "disk_free_bytes"),
        )
        for broker in brokers
    }
