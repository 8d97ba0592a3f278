"""The gRPC handlers of ActivityService: this broker's figures, as far as the caller may see them.

They are only this broker's share, which the client adds to those of the others. `serving/activity.py` has the
figures, and `rpc/server.py` registers the service.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Any, Final

import grpc

from millpond.v1 import activity_pb2 as pb
from millpond.wire.companions import PRIORITIES, companion
from millpond.wire.demand import DemandShare
from millpond.wire.names import is_reserved_name
from millpond_broker.broker import Broker
from millpond_broker.core.access.disclosure import Content
from millpond_broker.core.activity.history import SHARES_SERIES, Series
from millpond_broker.core.activity.outcomes import merged
from millpond_broker.observe.metrics import OTHER_TOPICS
from millpond_broker.rpc.calls import unary
from millpond_broker.rpc.gate import sees, sees_cluster, sees_group, sees_topic
from millpond_broker.serving.activity import RECENT_STEPS

REASONS_MAX: Final = 3
REASON_CHARACTERS_MAX: Final = 200
"""How many reasons of failures are shown for each queue, and how long each may be. So the answer for
thousands of queues stays small."""


class ActivityService:
    """Measures topics, queues and groups, and reads the last hour."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "Measure": unary(pb.MeasureRequest, self._measure),
            "ReadHistory": unary(pb.ReadHistoryRequest, self._read_history),
            "MeasureLoad": unary(pb.MeasureLoadRequest, self._measure_load),
        }

    async def _measure_load(self, _request: pb.MeasureLoadRequest) -> pb.MeasureLoadResponse:
        process = self._broker.metrics.process_load
        response = pb.MeasureLoadResponse(
            cpu=process.cpu_share,
            loop_lag_seconds=process.lag_seconds,
            overloaded=process.is_overloaded,
            clients_hidden=not sees_cluster(),
        )
        if not response.clients_hidden:
            response.seconds, clients = self._broker.metrics.client_load.recent()
            for client_id, counts in clients.items():
                response.clients.add(client_id=client_id, **counts)
        return response

    async def _measure(self, request: pb.MeasureRequest) -> pb.MeasureResponse:
        response = pb.MeasureResponse(
            of_topics=self._topics() if request.with_topics else (),
            of_groups=self._groups() if request.with_groups else (),
            size_bytes=self._broker.activity().size_bytes() if sees_cluster() else None,
            disk_free_bytes=self._broker.disk_free_bytes if sees_cluster() else None,
            of_tasks=self._tasks(request.topic_prefix)
            if request.with_queues and not request.with_demand
            else (),
            now_ms=self._broker.activity().now_ms(),
        )
        if request.with_queues:
            sees_queue = cache(lambda topic, group: sees_topic(topic) and sees_group(group))
            queues, is_complete = await self._broker.queues().census.count(
                self._broker.metadata(),
                lambda topic, group: topic.startswith(request.topic_prefix) and sees_queue(topic, group),
                with_demand=request.with_demand,
            )
            response.incomplete = not is_complete
            for (topic, group), figures in queues.items():
                added = response.of_queues.add(
                    topic=topic,
                    group=group,
                    ready=figures.ready,
                    unjudged=figures.unjudged,
                    leased=figures.leased,
                    waiting=figures.waiting,
                    blocked_keys=figures.blocked_keys,
                    dead=figures.dead,
                    dead_max=figures.dead_max,
                    has_deleted_letters=figures.has_deleted_letters,
                    workers=figures.workers,
                    processes=sorted(figures.processes),
                    oldest_ms=figures.oldest_ms,
                    full=figures.full,
                    demand=_encode_demand(figures.demand) if request.with_demand else None,
                )
                if not request.with_demand:
                    attempts = merged(figures.attempts, response.now_ms)
                    added.slices.extend(pb.AttemptSlice(**each._asdict()) for each in attempts.slices)
                    if attempts.error and sees(Content.FAILURE_TEXTS, topic, group):
                        added.error = attempts.error
                if figures.reasons and sees(Content.FAILURE_TEXTS, topic, group):
                    for reason, count in figures.reasons.most_common(REASONS_MAX):
                        added.reasons[reason[:REASON_CHARACTERS_MAX]] += count
        return response

    def _topics(self) -> Iterator[pb.TopicFigures]:
        activity = self._broker.activity()
        recent = activity.history.steps(activity.now_ms(), RECENT_STEPS)
        refused = activity.refusals()
        # A topic whose writes are refused is listed even if nothing else is counted for it.
        counts_by_topic = {name: Counter[str]() for name in refused} | activity.topics()
        for topic, counts in counts_by_topic.items():
            if _is_shown(topic):
                yield pb.TopicFigures(
                    topic=topic,
                    messages=counts["messages"],
                    is_estimate=counts["estimates"] > 0,
                    size_bytes=counts["size_bytes"],
                    records_in=activity.history.rate(Series(topic, "", "records_in"), recent),
                    scheduled=counts["pending"],
                    set_aside=counts["set_aside"],
                    late_ms=counts["late_ms"],
                    refused=refused.get(topic),
                )

    def _tasks(self, prefix: str) -> Iterator[pb.TaskFigures]:
        for topic, task, outcomes in self._broker.activity().tasks():
            if topic.startswith(prefix) and _is_shown(topic):
                yield pb.TaskFigures(
                    topic=topic,
                    task=task,
                    slices=[pb.AttemptSlice(**each._asdict()) for each in outcomes.slices],
                    error=outcomes.error if outcomes.error and sees(Content.RECORDS, topic) else "",
                )

    def _groups(self) -> Iterator[pb.GroupFigures]:
        now_ms = self._broker.activity().now_ms()
        incomplete = self._broker.groups().lag.incomplete()
        for group, stuck, all_lags in self._broker.groups().lag.lags():
            if sees_group(group):
                lags = [(topic, lag) for topic, lag in all_lags if sees_topic(topic)]
                yield pb.GroupFigures(
                    group=group,
                    topics=sorted({topic for topic, _ in lags}),
                    stuck=stuck,
                    stuck_partitions=sum(map(sees_topic, self._broker.groups().failing_topics(group))),
                    incomplete=group in incomplete,
                    lag_records=sum(lag.records for _, lag in lags),
                    lag_ms=round(1000 * max((lag.seconds(now_ms) for _, lag in lags), default=0)),
                )

    async def _read_history(self, request: pb.ReadHistoryRequest) -> pb.ReadHistoryResponse:
        activity = self._broker.activity()
        await activity.sample()
        topics: set[str] | None = None  # None: all topics
        if request.topic:
            topics = {companion(request.topic, priority) for priority in PRIORITIES}
        is_shown = cache(_is_shown)

        def is_wanted(key: Series) -> bool:
            if key == SHARES_SERIES:
                return True
            if key.task or (topics is not None and key.topic not in topics):
                return False
            if not key.group:
                # The traffic of a topic belongs to its queues, but not to a group as such.
                asks_only_for_group = topics is None and bool(request.group)
                return not asks_only_for_group and is_shown(key.topic)
            if request.group and request.group != key.group:
                return False
            return is_shown(key.topic) and sees_group(key.group)

        history = activity.history
        now_ms = activity.now_ms()
        counted = self._broker.metrics.topics
        # With too many topics, the traffic of some is counted only in the sum OTHER_TOPICS.
        if request.topic:
            has_all_traffic = request.topic in counted
        else:
            has_all_traffic = bool(request.group) or sees_cluster()
        lacks_traffic = OTHER_TOPICS in counted and not has_all_traffic
        steps = history.steps(now_ms)
        sums = history.sums(steps, is_wanted)
        return pb.ReadHistoryResponse(
            steps=steps,
            series={name: pb.Series(values=values) for name, values in sums.items()},
            incomplete=not history.is_complete(now_ms) or lacks_traffic,
            of_tasks=[
                pb.TaskSeries(topic=key.topic, task=key.task, values=values)
                for key, values in history.of_tasks(steps).items()
                if not request.group and request.topic in ("", key.topic) and is_shown(key.topic)
            ],
        )


def _encode_demand(share: DemandShare) -> pb.DemandShare:
    keys = {key: pb.LimitedKey(**counts._asdict()) for key, counts in share.keys.items()}
    fields: dict[str, Any] = share._asdict() | {"keys": keys}
    return pb.DemandShare(**fields)


def _is_shown(topic: str) -> bool:
    if topic == OTHER_TOPICS:
        return sees_cluster()
    return not is_reserved_name(topic) and sees_topic(topic)
