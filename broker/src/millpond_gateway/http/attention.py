"""Decides from the cluster's figures what needs an operator's attention, and words it.

Each such thing is a `Finding`. This module does no I/O. `routes.overview` gathers the status and the figures,
and serves the findings as `/v1/attention`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from millpond.admin import ClusterStatus
from millpond.admin.activity import (
    FailingTask,
    Figures,
    GroupFigures,
    QueueFailures,
    QueueFigures,
    TopicFigures,
    duration_in_words,
    explain_refusal,
)
from millpond.tasks import PausedOrder, app_in, app_of_queue
from millpond_gateway.http.refused_jobs import RefusedJobs

LATE_SECONDS: Final = 60.0
"""An overdue scheduled message is reported, and a backlog without workers is critical, after this long."""
ALIKE_MAX: Final = 3
"""How many findings of one kind are listed one by one. More are folded into one."""
ORDERS_MAX: Final = 100
"""How many paused order values of an app are counted."""
_MILD_HEALTH_PROBLEMS: Final = (
    "disk_low",
    "duplicate_broker",
    "overloaded",
    "losing_ground",
    "queue_unattended",
    "dead_letters_expire",
    "group_unattended",
    "split_keys",
    "election_in_doubt",
    "token_expires",
    "issuer_unreachable",
    "client_certificate",
    "limit_near",
)
"""The health problems of brokers that are only warnings. All others are critical."""
_DROPPING_CODES: Final = ("QUEUE_FULL", "QUOTA_EXCEEDED", "FORBIDDEN", "INVALID_RECORD", "RECORD_TOO_LARGE")
"""The errors after which the MQTT gateway drops a copy, instead of having the device resend it."""

Severity = Literal["critical", "warning"]
Kind = Literal[
    "no_controller",
    "broker_down",
    "broker_trouble",
    "partitions_offline",
    "under_min_insync",
    "task_failing",
    "queue_failing",
    "copies_dropped",
    "device_rejected",
    "queue_at_depth",
    "writes_refused",
    "dead_letters",
    "no_workers",
    "jobs_refused",
    "queue_full",
    "partition_stuck",
    "group_stuck",
    "keys_blocked",
    "keys_paused",
    "orders_paused",
    "queue_paused",
    "group_paused",
    "queue_slow",
    "group_lagging",
    "schedule_late",
    "not_measured",
    "under_replicated",
]
"""The kinds of findings."""
_OF_THE_CLUSTER: Final = (
    "no_controller",
    "broker_down",
    "broker_trouble",
    "partitions_offline",
    "under_min_insync",
)
"""Critical findings of these kinds come first, in this order and whatever their size: they cause others."""

_EFFECTS: Final[dict[Kind, str]] = {
    "partitions_offline": "without a leader",
    "under_min_insync": "refusing writes",
    "under_replicated": "with a copy missing",
}
"""The kinds of findings that a broker which is down can cause, each with the words for its partitions."""


class Finding(msgspec.Struct):
    """Something that needs attention. `cause` says more, and may be empty. `topic`, `group`, `app` and
    `broker` say where it is, `trouble` which kind of health problem a broker reports, `task` which task
    keeps failing, and `effects` what follows from it. One that sums up many of its kind has those in
    `effects`.
    """

    kind: Kind
    severity: Severity
    text: str
    cause: str
    count: int
    topic: str | None = None
    group: str | None = None
    app: str | None = None
    broker: int | None = None
    trouble: str | None = None
    effects: list[Finding] = []
    task: str | None = None


def findings(status: ClusterStatus, figures: Figures) -> Iterator[Finding]:
    """Yield all that needs attention, in no order."""
    yield from _of_brokers(status, figures)
    full = {queue.topic for queue in figures.queues if queue.is_at_depth}
    for topic in figures.topics:
        yield from _of_topic(topic)
        yield from _of_refusals(topic, is_known_full=topic.owner in full)
    yield from map(_of_failing_task, figures.failing)
    for queue in figures.queues:
        yield from _of_queue(queue, is_complete=figures.complete)
    for group in figures.groups:
        yield from _of_group(group)
    if not figures.complete:
        cause = "A broker does not answer in time, or a partition has no leader."
        yield Finding("not_measured", "warning", "Some figures are missing.", cause, 1)


def finding_of_refused(refused: RefusedJobs) -> Finding:
    """Return the finding for jobs that the running workers of an app leave for another release."""
    app, topic, task, count, why = refused
    text = f"The workers of app {app} do not take jobs of the task {task}."
    return Finding("jobs_refused", "warning", text, why, count, topic=topic, group=topic, app=app)


def finding_of_paused_orders(app: str, paused: Sequence[PausedOrder]) -> Finding:
    """Return the finding for an app's paused order values, of which `paused` has up to `ORDERS_MAX`."""
    amount = ("at least " if len(paused) == ORDERS_MAX else "") + _counted(len(paused), "paused order value")
    failed = sum(each.failed_job is not None for each in paused)
    cause = f"A failed job holds {failed:,} of them." if failed else ""
    return Finding("orders_paused", "warning", f"App {app} has {amount}.", cause, len(paused), app=app)


def findings_of_bound_queues(depths: Mapping[str, int | None], figures: Figures) -> Iterator[Finding]:
    """Yield a finding for each queue that drops its copies of MQTT messages.

    `depths`: the depth of each queue that binds MQTT topics, by the queue's topic.
    """
    for topic in figures.topics:
        if topic.name not in depths:
            continue
        queues = [queue for queue in figures.queues if queue.topic == topic.name]
        full = next((queue.group for queue in queues if queue.is_at_depth), None)
        stored = sum(each.messages for each in figures.topics if each.owner == topic.name)
        depth = depths[topic.name]
        codes = [code for code in _DROPPING_CODES if code in topic.refused]
        if full is not None:
            cause = f"Group {full} is at its depth, so no group gets them. Start workers, or raise the depth."
        elif not queues and depth is not None and stored >= depth:  # the MQTT gateway enforces this depth
            cause = "It is at its depth, and has never had a worker. Start one, or raise the depth."
        elif codes:
            cause = explain_refusal(codes[0])
        else:
            continue
        text = f"Queue {topic.name} drops its copies of MQTT messages that devices see acknowledged."
        count = max(1, sum(topic.refused[code] for code in codes))
        yield Finding("copies_dropped", "critical", text, cause, count, topic=topic.name, group=full)


def findings_of_devices(causes: Mapping[str, str]) -> Iterator[Finding]:
    """Yield a finding for each MQTT client that resends a rejected message. `causes` is by client id."""
    for client_id, cause in causes.items():
        text = f"MQTT client {client_id} is disconnected each time it sends a message that is rejected."
        yield Finding("device_rejected", "critical", text, cause, 1)


class Rank(NamedTuple):
    """The sort key of a finding. "critical" sorts before "warning"."""

    severity: str
    precedence: int
    negated_count: int
    kind: int
    topic: str
    group: str
    text: str


def rank_of(finding: Finding) -> Rank:
    """Return the sort key of a finding: the most severe first, and of those the largest."""
    kind = get_args(Kind).index(finding.kind)
    is_cause = finding.severity == "critical" and finding.kind in _OF_THE_CLUSTER
    precedence = kind if is_cause else len(get_args(Kind))
    return Rank(
        finding.severity,
        precedence,
        -finding.count,
        kind,
        finding.topic or "",
        finding.group or "",
        finding.text,
    )


def folded(found: list[Finding], figures: Figures) -> list[Finding]:
    """Shorten a list of findings, by nesting some of them in the `effects` of others.

    A finding that follows from brokers being down moves into the finding of the broker with the lowest id
    among them. Of the remaining findings, more than `ALIKE_MAX` of the same kind are summed up in one. The
    findings of the brokers that are down are changed in place.
    """
    down = {each.broker: each for each in found if each.kind == "broker_down" and each.broker is not None}
    lacking = {topic.name: set(topic.lacking) for topic in figures.topics}
    # For each topic with too few replicas in sync: the brokers that it lacks.
    short = [lacking[topic.name] for topic in figures.topics if topic.under_min_insync]

    def cause_of(finding: Finding) -> int | None:
        """Return the id of a broker that is down and explains this finding, or None if there is none."""
        missed = lacking.get(finding.topic or "", set())
        if finding.trouble == "too_few_in_sync" and not all(each & down.keys() for each in short):
            return None
        if finding.kind == "not_measured" or finding.trouble == "too_few_in_sync":
            return min(down, default=None)
        if finding.kind == "under_replicated" and not missed <= down.keys():  # a running broker lags, too
            return None
        is_of_replicas = finding.kind in _EFFECTS or finding.cause == explain_refusal("NOT_ENOUGH_REPLICAS")
        return min(missed & down.keys(), default=None) if is_of_replicas else None

    rest: list[Finding] = []
    for finding in sorted(found, key=rank_of):
        (rest if (broker := cause_of(finding)) is None else down[broker].effects).append(finding)
    is_alone = len(down) == 1 and all(each.kind != "no_controller" for each in found)
    for finding in down.values():
        if finding.effects:
            finding.cause = _cost_of(finding, is_alone=is_alone)
    return list(_summed_up(rest))


def _summed_up(found: list[Finding]) -> Iterator[Finding]:
    """Replace each set of more than `ALIKE_MAX` similar findings by one that has them as its `effects`."""
    alike: dict[tuple[Kind, Severity, str | None], list[Finding]] = {}
    for finding in found:
        alike.setdefault((finding.kind, finding.severity, finding.trouble), []).append(finding)
    for (kind, severity, trouble), its in alike.items():
        if len(its) <= ALIKE_MAX or kind == "broker_down":  # each broker that is down keeps its own `effects`
            yield from its
            continue
        text = f"{its[0].text} There are {len(its) - 1:,} more like this."
        count = sum(each.count for each in its)
        yield Finding(kind, severity, text, its[0].cause, count, trouble=trouble, effects=its)


def _cost_of(broker: Finding, *, is_alone: bool) -> str:
    """Return the `cause` for a broker that is down: why it is, what follows from that, and what to do.

    `is_alone`: no other broker is down, and a controller answers.
    """
    counts: Counter[Kind] = Counter()
    for effect in broker.effects:
        counts[effect.kind] += effect.count
    harm = [f"{_counted(counts[kind], 'partition')} {how}" for kind, how in _EFFECTS.items() if counts[kind]]
    is_mild = is_alone and counts.keys() == {"under_replicated"}
    sentences = (
        _capital(broker.cause).rstrip("."),
        harm and f"That leaves {', '.join(harm)}" + (", but writes and reads go on" if is_mild else ""),
        "If its process has exited, start it. Otherwise it may be overloaded: read its log",
    )
    return " ".join(f"{each}." for each in sentences if each)


def _of_brokers(status: ClusterStatus, figures: Figures) -> Iterator[Finding]:
    if not status.current:
        cause = "A majority of the voters must run, and reach each other."
        yield Finding("no_controller", "critical", "No controller answers.", cause, 1)
    for broker in status.brokers:
        why = status.silent.get(broker.id) or status.not_ready.get(broker.id, "")
        held = figures.brokers[broker.id].replicas if broker.id in figures.brokers else 0
        # A broker that has stopped is not missed if it has neither a vote nor replicas.
        if (why or broker.state != "running") and (broker.voter or held or broker.state == "running"):
            what = "does not answer" if broker.id in status.silent else "does not serve clients"
            if broker.id in status.silent and broker.state == "running" and status.current:
                why = f"It is running, so it is overloaded (see Brokers, Clients) or unreachable: {why}"
            yield Finding("broker_down", "critical", f"Broker {broker.id} {what}.", why, 1, broker=broker.id)
        for each in status.troubles.get(broker.id, ()):
            text = f"Broker {broker.id} reports a problem: {each.kind.replace('_', ' ')}."
            yield Finding(
                "broker_trouble",
                "warning" if each.kind in _MILD_HEALTH_PROBLEMS else "critical",
                text,
                each.text,
                each.partitions,
                broker=broker.id,
                trouble=each.kind,
            )


def _name_of(topic: str) -> str:
    """Name a topic as its users know it, for the middle of a sentence."""
    if (app := app_of_queue(topic)) is not None:
        queue, _, task = topic.removeprefix(f"tasks.{app}.queue-").partition(".task-")
        return f"queue {queue} of app {app}" + (f" (task {task})" if task else "")
    return f"topic {topic}" if (app := app_in(topic)) is None else f"the result store of app {app}"


def _capital(text: str) -> str:
    return text[:1].upper() + text[1:]


def _subject_of(topic: TopicFigures) -> str:
    """Like `_name_of`, but a companion topic of an app's queue gets the name of that queue."""
    if topic.owner == topic.name or app_of_queue(topic.owner) is None:
        return _name_of(topic.name)
    part = topic.name.removeprefix(f"{topic.owner}.").replace("dlq", "failed").replace(".", ", ")
    return f"{_name_of(topic.owner)} ({part} jobs)"


def _of_topic(topic: TopicFigures) -> Iterator[Finding]:
    finding = partial(Finding, topic=topic.name)
    name = _capital(_subject_of(topic))
    if count := topic.offline:
        text = f"{name} has {_counted(count, 'partition')} without a leader."
        yield finding("partitions_offline", "critical", text, "No replica with all records runs.", count)
    if count := topic.under_min_insync:
        text = f"{name} has {_counted(count, 'partition')} with too few replicas to take writes."
        yield finding("under_min_insync", "critical", text, explain_refusal("NOT_ENOUGH_REPLICAS"), count)
    if count := topic.under_replicated:
        text = f"{name} has {_counted(count, 'partition')} with replicas out of sync."
        cause = "A broker is down, slow, cut off from the leader, or catching up. The events say which."
        yield finding("under_replicated", "warning", text, cause, count)
    noun = "scheduled message" if app_of_queue(topic.owner) is None else "scheduled job"
    if count := topic.set_aside:
        text = f"{name} refuses {_counted(count, noun)}."
        yield finding("schedule_late", "warning", text, "Each one is listed with the reason.", count)
    elif topic.late_seconds >= LATE_SECONDS:
        cause = f"The first has been due for {duration_in_words(topic.late_seconds)}."
        text = f"{_capital(noun)}s for {_subject_of(topic)} are late."
        yield finding("schedule_late", "warning", text, cause, 1)


def _of_refusals(topic: TopicFigures, *, is_known_full: bool) -> Iterator[Finding]:
    """Yield a finding for each error code with which a topic has lately refused writes.

    `is_known_full`: a queue of the topic is at its depth. That has its own finding, so QUEUE_FULL is left
    out.
    """
    for code, count in topic.refused.items():
        if code != "QUEUE_FULL" or not is_known_full:
            text = f"{_capital(_subject_of(topic))} has just refused {_counted(count, 'write')} ({code})."
            severity: Severity = "critical" if code.startswith("STORAGE_") else "warning"
            yield Finding("writes_refused", severity, text, explain_refusal(code), count, topic=topic.name)


def _failures_in_words(failing: FailingTask | QueueFailures) -> str:
    text = f"{_counted(failing.failed, 'attempt')} failed in {duration_in_words(failing.seconds)}."
    return f"{text} The latest: {failing.error}" if failing.error else text


def _of_failing_task(failing: FailingTask) -> Finding:
    app = app_in(failing.topic)
    text = f"Task {failing.task} of {f'app {app}' if app else failing.topic} keeps failing."
    return Finding(
        "task_failing",
        "critical",
        text,
        _failures_in_words(failing),
        failing.failed,
        topic=failing.topic,
        app=app,
        task=failing.task,
    )


def _of_queue(queue: QueueFigures, *, is_complete: bool) -> Iterator[Finding]:
    app = app_of_queue(queue.topic) if queue.group == queue.topic else None
    finding = partial(Finding, topic=queue.topic, group=queue.group, app=app)
    name = f"Queue {queue.topic}" if queue.group == queue.topic else f"Queue {queue.group} on {queue.topic}"
    name, noun = (name, "message") if app is None else (_capital(_name_of(queue.topic)), "job")
    backlog = queue.ready + queue.waiting
    age = f"The oldest {noun} has waited for {duration_in_words(queue.oldest_seconds)}." if backlog else ""
    if failing := queue.failing:
        text = f"{name} keeps failing."
        yield finding("queue_failing", "critical", text, _failures_in_words(failing), failing.failed)
    if count := queue.dead:
        text = f"{name} has {_counted(count, 'dead letter')}."
        if app is not None:
            where = _name_of(queue.topic).replace(f" of app {app}", "")
            text = f"App {app} has {_counted(count, 'failed job')} in its {where}."
        yield finding("dead_letters", "warning", text, "", count)
    if queue.is_at_depth:
        advice = f"Its depth is {_counted(queue.depth or 0, noun)}. Let workers catch up, or raise the depth."
        text = f"{name} is full, and refuses new {noun}s."
        yield finding("queue_at_depth", "critical", text, advice, backlog + queue.leased)
    if queue.full:
        text = f"{name} delivers no new {noun}s, because too many are with workers."
        yield finding("queue_full", "critical", text, "", queue.waiting)
    if queue.has_stuck_keys:
        text = f"{name} has {_counted(queue.blocked_keys, 'blocked key')}."
        yield finding("keys_blocked", "warning", text, "", queue.blocked_keys)  # `age` may be another key's
    if count := queue.paused_keys:
        yield finding("keys_paused", "warning", f"{name} has {_counted(count, 'paused key')}.", "", count)
    if queue.paused:
        yield finding("queue_paused", "warning", f"{name} is paused.", age, backlog)
    elif not (queue.workers or queue.leased):  # HTTP callers lease messages too, but do not count as workers
        if backlog or (queue.dead and is_complete):
            severity: Severity = "critical" if backlog and queue.oldest_seconds >= LATE_SECONDS else "warning"
            text = f"{name} has no worker" + (f" for {_counted(backlog, noun)}." if backlog else ".")
            yield finding("no_workers", severity, text, age, backlog)
    elif queue.is_behind:
        yield finding("queue_slow", "warning", f"{name} is {_counted(backlog, noun)} behind.", age, backlog)


def _of_group(group: GroupFigures) -> Iterator[Finding]:
    finding = partial(Finding, group=group.group)
    records = group.lag_records or 0
    if group.state == "paused":
        cause = f"It is {_counted(records, 'record')} behind." if records else ""
        yield finding("group_paused", "warning", f"Group {group.group} is paused.", cause, records)
    elif count := group.stuck_partitions:
        text = f"Group {group.group} has {_counted(count, 'stuck partition')}."
        yield finding(
            "partition_stuck", "critical", text, "A record fails. Fix the cause, or skip it.", count
        )
    elif count := group.stuck:
        text = f"Group {group.group} has {_counted(count, 'stuck member')}."
        yield finding("group_stuck", "critical", text, "It commits nothing, although its lag grows.", count)
    elif group.is_behind:
        seconds = group.lag_seconds or 0
        text = (
            f"Group {group.group} is {_counted(records, 'record')} and {duration_in_words(seconds)} behind."
        )
        yield finding(
            "group_lagging", "warning", text, "" if group.members else "It has no members.", records
        )


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
