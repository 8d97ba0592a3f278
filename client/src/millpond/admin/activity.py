"""The methods of `client.admin` for overviews: the figures of everything at once, and of the last hour.

Each broker reports its *share*, the figures of the partitions that it leads, and this module adds the shares
up. The console and the command line's health check show the result.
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
    """A topic. `owner` is the topic itself, or the one that it is a companion of. `messages` counts offsets,
    `size_bytes` is without replicas, and `records_in` is per second. `offline`, `under_replicated` and
    `under_min_insync` count partitions, which miss the brokers in `lacking`. Of the `scheduled` messages, the
    topic refuses those `set_aside`, and the first has been due for `late_seconds`. `refused` counts refused
    writes by error code, until there has been none for a minute.
    """

    name: str
    owner: str
    partitions: int
    replicas: int
    cleanup_policy: str
    messages: int
    size_bytes: int
    records_in: float
    offline: int
    under_replicated: int
    scheduled: int
    set_aside: int
    late_seconds: float
    under_min_insync: int = 0
    lacking: tuple[int, ...] = ()
    refused: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class QueueFailures:
    """The attempts of a queue that keeps failing: at least `failed` of them, over `seconds`. `error` is the
    latest reason, or empty if there is none or the caller may not see it.
    """

    failed: int
    seconds: float
    error: str


@dataclass(frozen=True, kw_only=True)
class QueueFigures:
    """A queue, with the counts of `QueueDescription`. `reason` is the most frequent reason of failures so
    far. `processes` names the worker processes, each of which may serve several queues. `failing` is set
    while most attempts fail; for the queues of tasks, see `Figures.failing` instead.
    """

    topic: str
    group: str
    ready: int
    leased: int
    waiting: int
    dead: int
    workers: int
    paused: bool
    oldest_seconds: float
    full: int
    reason: str
    depth: int | None = None
    processes: tuple[str, ...] = ()
    unjudged: int = 0
    failing: QueueFailures | None = None

    @property
    def is_behind(self) -> bool:
        """Whether the backlog is over five minutes old, and mostly waits for workers instead of retries."""
        return self.ready > self.waiting and self.oldest_seconds >= _QUEUE_BEHIND_SECONDS

    @property
    def is_at_depth(self) -> bool:
        """Whether the queue has as many unsettled messages as it may have, and so refuses more."""
        unsettled = self.ready - self.unjudged + self.leased + self.waiting
        return self.depth is not None and unsettled >= self.depth


@dataclass(frozen=True, kw_only=True)
class GroupFigures:
    """A consumer group. `stuck` counts members. The lag is some seconds old, and None before the first
    measurement. Unless it is `complete`, it lacks partitions whose leaders have not answered.
    """

    group: str
    state: str
    members: int
    stuck: int
    topics: tuple[str, ...]
    lag_records: int | None
    lag_seconds: float | None
    complete: bool = True

    @property
    def is_behind(self) -> bool:
        """Whether the oldest record that the group has not committed is over a minute old."""
        return bool(self.lag_records) and (self.lag_seconds or 0) >= _GROUP_BEHIND_SECONDS


@dataclass(frozen=True, kw_only=True)
class FailingTask:
    """A task whose attempts keep failing: at least `failed` of them, over `seconds`. `topic` is the state
    topic of its app. `error` is the latest, or empty if the caller may not see the app's jobs.
    """

    topic: str
    task: str
    failed: int
    seconds: float
    error: str


@dataclass(frozen=True, kw_only=True)
class TaskFailures:
    """A task's failed attempts a second, for each time of a `History`. `topic` is its app's state topic."""

    topic: str
    task: str
    values: list[float | None]


@dataclass(frozen=True, kw_only=True)
class BrokerFigures:
    """How many partitions a broker leads, and how many replicas it holds. The sizes are None if the caller
    has no right to read the cluster, or if the broker did not answer.
    """

    leaders: int
    replicas: int
    size_bytes: int | None
    disk_free_bytes: int | None


@dataclass(frozen=True, kw_only=True)
class Figures:
    """The figures of everything that the caller may see. If `complete` is false, some broker did not report
    its part, and sums may be too low. `failing` comes with the queues, and has the most failures first.
    """

    topics: tuple[TopicFigures, ...]
    queues: tuple[QueueFigures, ...]
    groups: tuple[GroupFigures, ...]
    brokers: Mapping[int, BrokerFigures]
    complete: bool
    failing: tuple[FailingTask, ...] = ()


@dataclass(frozen=True, kw_only=True)
class History:
    """The last hour: each series has a value for each of `times` (ms since 1970), or None for no data.

    `records_in`, `bytes_in`, `bytes_out`, and the `settled` messages and `failed` attempts of queues are per
    second. `backlog` counts the unsettled messages of queues, `dead` their dead letters, and `lag` the
    records that groups have not committed. `write_ms` is the mean time until a batch is acknowledged, and
    `wait_ms` that from a send until a delivery to a worker, if no handler has begun the message before.
    `write_p50_ms`, `write_p99_ms`, `wait_p50_ms` and `wait_p99_ms` are percentiles of the same, estimated
    from buckets.

    `partial` says for each of `times` whether its values lack a share: that of a broker which is down or has
    restarted since, or of partitions or queues that could not be read. Counts and rates are then too low.

    `failures` has the tasks with failed attempts, those with the most first. To get one app's, ask for its
    state topic, `tasks.APP.state`.
    """

    step_seconds: int
    times: list[int]
    series: dict[str, list[float | None]]
    complete: bool
    partial: list[bool] = field(default_factory=list)
    failures: list[TaskFailures] = field(default_factory=list)


class ActivityAdmin(GroupAdmin, QueueAdmin):
    """Measures the whole cluster, with one call to each broker."""

    async def measure(
        self,
        *,
        topics: bool = True,
        queues: bool = True,
        groups: bool = True,
        timeout: Duration | None = None,
    ) -> Figures:
        """Return the present figures of all topics, queues, consumer groups and brokers. Leave out parts that
        you do not need. A broker that does not answer within four seconds is left out.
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
            _queue_figures(
                each, of_queues[each.topic, each.group], now_ms, is_complete=is_complete and is_led
            )
            for each in listed
        )
        group_figures = tuple(_group_figures(each, of_groups.get(each.group)) for each in consumers)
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
        """Return the last hour of all that the caller may see, or of one topic, queue or consumer group.

        Brokers keep it in memory, so the share of a broker is missing from before its last start.
        """
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        answers, is_complete = await calls.read_history(self._connection, topic or "", group or "", deadline)
        return _history_of(list(answers.values()), is_complete=is_complete)


def duration_in_words(seconds: float) -> str:
    """Return a time as the console rounds it, such as `45 seconds` or `2.5 days`."""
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


def _queue_figures(
    queue: QueueListing, shares: Sequence[Any], now_ms: int, *, is_complete: bool
) -> QueueFigures:
    reasons: Counter[str] = Counter()
    for each in shares:
        reasons.update(each.reasons)
    dead = sum(each.dead for each in shares)
    # `dead` still counts dead letters that were deleted from their topic, but `dead_max` does not.
    is_trimmed = any(each.has_deleted_letters for each in shares)
    are_all_counted = is_complete and queue.settings.dead_letter  # so missing letters went with their topic
    if (is_trimmed or are_all_counted) and all(each.HasField("dead_max") for each in shares):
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
    )


def _group_figures(group: GroupListing, measured: Any) -> GroupFigures:
    return GroupFigures(
        group=group.group,
        state=group.state,
        members=group.members,
        stuck=0 if measured is None else measured.stuck,
        topics=() if measured is None else tuple(measured.topics),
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
