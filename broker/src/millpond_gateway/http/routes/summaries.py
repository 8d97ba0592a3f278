"""Routes that list topics, queues, apps, groups and subjects, each with its figures."""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, Any, Final, Literal

import msgspec

from millpond.admin.activity import GroupFigures, QueueFailures, QueueFigures, TopicFigures
from millpond.errors import UnknownSchema
from millpond.gateways import PRIORITIES, companion, is_built_in
from millpond.tasks import app_in, app_of_queue
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, TopicName
from millpond_gateway.http.pages import Listing, Next, Total, listing_of

Complete = Annotated[bool, msgspec.Meta(description="False if the share of a broker is missing.")]


class TopicListing(Listing, kw_only=True, forbid_unknown_fields=True):
    """Which topics. `all` includes companions, such as those of dead letters, and the internal topics of apps
    and gateways.
    """

    all: bool = False
    sort: Literal["name", "size"] = "name"


class TopicSummaries(msgspec.Struct, kw_only=True):
    """Topics by name, or the largest first."""

    topics: list[TopicFigures]
    complete: Complete
    total: Total
    next: Next = None


class QueueListing(Listing, kw_only=True, forbid_unknown_fields=True):
    """Which queues: of one topic, of one app, or without those of `tasks`."""

    topic: TopicName | None = None
    app: str | None = None
    tasks: bool = True


class QueueSummary(msgspec.Struct, kw_only=True):
    """A queue and its counts. `app` is set if it holds the jobs of one."""

    topic: str
    group: str
    app: str | None
    ready: int
    leased: int
    waiting: int
    dead: int
    workers: int
    paused: bool
    oldest_seconds: float
    depth: int | None
    processes: list[str]
    unjudged: int
    failing: QueueFailures | None
    blocked_keys: int
    paused_keys: int


class QueueSummaries(msgspec.Struct, kw_only=True):
    """Queues by topic and group."""

    queues: list[QueueSummary]
    complete: Complete
    total: Total
    next: Next = None


class AppSummary(msgspec.Struct, kw_only=True):
    """An app, with the messages of all its queues. A worker of several queues counts once."""

    app: str
    queues: int
    ready: int
    leased: int
    waiting: int
    dead: int
    scheduled: int
    workers: int


class AppSummaries(msgspec.Struct, kw_only=True):
    """Apps by name."""

    apps: list[AppSummary]
    complete: Complete
    total: Total
    next: Next = None


class GroupListing(Listing, kw_only=True, forbid_unknown_fields=True):
    """Which consumer groups: all, or those that read a topic."""

    topic: TopicName | None = None


class GroupSummaries(msgspec.Struct, kw_only=True):
    """Consumer groups by name."""

    groups: list[GroupFigures]
    complete: Complete
    total: Total
    next: Next = None


class SubjectSummary(msgspec.Struct, kw_only=True):
    """A subject of the schema registry: the kind and number of its newest version, and how many it has."""

    subject: str
    kind: str
    version: int
    versions: int


class SubjectSummaries(msgspec.Struct, kw_only=True):
    """Subjects by name."""

    subjects: list[SubjectSummary]
    total: Total
    next: Next = None


_SUMMED: Final = ("messages", "size_bytes", "records_in", "offline", "under_replicated")


def _is_main(topic: TopicFigures) -> bool:
    """Whether a topic is one that users write to and read themselves."""
    is_of_app = app_in(topic.name) is not None or app_of_queue(topic.name) is not None
    return topic.owner == topic.name and not is_built_in(topic.name) and not is_of_app


def _with_priorities(topic: TopicFigures, by_name: dict[str, TopicFigures]) -> TopicFigures:
    """Return a main topic's statistics, with those of its priority topics added."""
    found = (by_name.get(companion(topic.name, priority)) for priority in PRIORITIES)
    parts = [it for it in found if it is not None and it.owner == topic.name]
    totals: dict[str, Any] = {name: sum(getattr(it, name) for it in parts) for name in _SUMMED}
    return replace(topic, **totals, is_estimate=any(it.is_estimate for it in parts))


async def summarize_topics(gateway: Gateway, call: HttpCall) -> TopicSummaries:
    """List topics with their sizes, rates and the health of their partitions."""
    wanted: TopicListing = call.query
    figures = await (await gateway.admin()).measure(queues=False, groups=False)
    by_name = {it.name: it for it in figures.topics}
    found = list(figures.topics)
    if not wanted.all:
        found = [_with_priorities(it, by_name) for it in found if _is_main(it)]
    topics, after, total = listing_of(
        found, wanted, lambda it: (-it.size_bytes if wanted.sort == "size" else 0, it.name), tuple[int, str]
    )
    return TopicSummaries(topics=topics, complete=figures.complete, total=total, next=after)


async def summarize_queues(gateway: Gateway, call: HttpCall) -> QueueSummaries:
    """List queues with their counts."""
    wanted: QueueListing = call.query
    figures = await (await gateway.admin()).measure(topics=False, groups=False)
    found = [
        (queue, app)
        for queue in figures.queues
        for app in (app_of_queue(queue.topic),)
        if wanted.topic in (None, queue.topic) and wanted.app in (None, app) and (wanted.tasks or app is None)
    ]
    page, after, total = listing_of(found, wanted, lambda it: (it[0].topic, it[0].group), tuple[str, str])
    queues = [msgspec.convert(vars(queue) | {"app": app}, QueueSummary) for queue, app in page]
    return QueueSummaries(queues=queues, complete=figures.complete, total=total, next=after)


def _count_workers(queues: list[QueueFigures]) -> int:
    """Count the worker processes of an app's queues. A process that serves several queues counts once.

    Workers that do not name their process, such as those in Go, may be the same in every queue. So of them,
    only the highest number in any one queue counts.
    """
    named = {name for queue in queues for name in queue.processes}
    return len(named) + max((max(0, queue.workers - len(queue.processes)) for queue in queues), default=0)


async def summarize_apps(gateway: Gateway, call: HttpCall) -> AppSummaries:
    """List the apps of tasks with the counts of their queues. No result of a job is read."""
    figures = await (await gateway.admin()).measure(groups=False)
    queues: defaultdict[str | None, list[QueueFigures]] = defaultdict(list)
    for queue in figures.queues:
        if queue.group == queue.topic:
            queues[app_of_queue(queue.topic)].append(queue)
    scheduled: Counter[str | None] = Counter()
    for topic in figures.topics:
        scheduled[app_of_queue(topic.name)] += topic.scheduled
    names = [app for topic in figures.topics if (app := app_in(topic.name)) is not None]
    page, after, total = listing_of(names, call.query, str, str)
    apps = [
        AppSummary(
            app=app,
            queues=len(queues[app]),
            ready=sum(each.ready for each in queues[app]),
            leased=sum(each.leased for each in queues[app]),
            waiting=sum(each.waiting for each in queues[app]),
            dead=sum(each.dead for each in queues[app]),
            scheduled=scheduled[app],
            workers=_count_workers(queues[app]),
        )
        for app in page
    ]
    return AppSummaries(apps=apps, complete=figures.complete, total=total, next=after)


async def summarize_groups(gateway: Gateway, call: HttpCall) -> GroupSummaries:
    """List consumer groups with their lag in records and seconds."""
    wanted: GroupListing = call.query
    figures = await (await gateway.admin()).measure(topics=False, queues=False)
    found = [each for each in figures.groups if wanted.topic in (None, *each.topics)]
    groups, after, total = listing_of(found, wanted, lambda each: each.group, str)
    return GroupSummaries(groups=groups, complete=figures.complete, total=total, next=after)


async def summarize_subjects(gateway: Gateway, call: HttpCall) -> SubjectSummaries:
    """List the subjects of the schema registry."""
    admin = await gateway.admin()
    versions = Counter(each.subject for each in await admin.list_schemas())
    page, after, total = listing_of(versions, call.query, str, str)
    subjects = []
    for subject in page:
        with suppress(UnknownSchema):  # it was deleted meanwhile
            newest = await admin.get_schema(subject)
            assert newest.schema is not None, "only listings leave it out"
            subjects.append(
                SubjectSummary(
                    subject=subject,
                    kind=newest.schema.kind,
                    version=newest.version,
                    versions=versions[subject],
                )
            )
    return SubjectSummaries(subjects=subjects, total=total, next=after)


OPERATIONS = tuple(
    Operation(method="GET", path=f"/v1/summaries/{name}", run=run, query=query, answer=answer)
    for name, run, query, answer in (
        ("topics", summarize_topics, TopicListing, TopicSummaries),
        ("queues", summarize_queues, QueueListing, QueueSummaries),
        ("apps", summarize_apps, Listing, AppSummaries),
        ("groups", summarize_groups, GroupListing, GroupSummaries),
        ("subjects", summarize_subjects, Listing, SubjectSummaries),
    )
)
