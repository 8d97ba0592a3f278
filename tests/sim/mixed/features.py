"""The features that a run may have, and how often they have met.

To add one:

1. Give it a row in `FEATURES`: what it changes in the topics, and which programs it starts.
2. If a transaction can use it, give it a step in `transactors.STEPS`.
3. Let its programs tell the model what they do, and add its name to the `features` of each topic and act on
   which it has had an effect.
4. Write its promises into `judge`, and plant a bug that breaks them in `mutants`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import combinations
from random import Random
from typing import Final, NamedTuple

from tests.sim.mixed import (
    admin_calls,
    admins,
    backlogs,
    balancing,
    catch_up,
    from_files,
    gaps,
    idempotency,
    key_writers,
    ledger,
    orders,
    receivers,
    standby,
    time_ranges,
    tunnels,
)
from tests.sim.mixed.context import Program, ProgramPool, RunContext
from tests.sim.mixed.cron import CronClient
from tests.sim.mixed.jobs import Canceller, LimitedWorker, Starts
from tests.sim.mixed.lost_journals import JournalFaults
from tests.sim.mixed.model import Model, Subscription
from tests.sim.mixed.queues import FailingWorker, Operator, Pauses, Prioritizer
from tests.sim.mixed.readers import Member, Reporter, TableClient
from tests.sim.mixed.registers import KeyClient
from tests.sim.mixed.transactors import Transactor
from tests.sim.mixed.writers import Scheduler, Writer

TOPICS: Final = ("a", "b")
"""So few that features meet. The second one is compacted, if any is."""
SEGMENT_BYTES: Final = 4096
SHARES: Final = {
    "transactions": 0.85,
    "backlogs": 1.0,
    "balancing": 0.15,
    "journal loss": 0.3,
    "tasks": 0.3,
    "catch-up": 0.25,
}
"""Of the runs, those that have these features."""
TASKS_FIRST_SEED: Final = 1000
"""Earlier seeds are those of the quick tests, which run tasks and throttled moves apart."""
STANDBY_FIRST_SEED: Final = 100_000
NOT_WITH_STANDBY: Final = frozenset({"tunnels", "balancing", "catch-up"})
"""These know only one cluster."""
LATER_FEATURES: Final = frozenset({"gaps", "time ranges", "key writers"})
"""Not drawn in the seeds of the quick tests, or in runs with a standby."""
USUAL_WITH_STANDBY: Final = ("transactions", "groups", "schedules", "compaction", "letters")
"""These have state that a moment has to catch, so runs with a standby often have them."""


def _nothing(_context: RunContext) -> None:
    return


class Feature(NamedTuple):
    """`shape` changes `RunContext.topics` before they are made; `begin` starts programs. A run that has it
    has those that it `needs`, too.
    """

    name: str
    begin: Callable[[RunContext], object] = _nothing
    shape: Callable[[RunContext], None] = _nothing
    needs: tuple[str, ...] = ()


def _start_pool(
    context: RunContext, kind: str, make: Callable[[RunContext, str], Program], *counts: int
) -> None:
    changes = context.knobs.get("changes", ("join", "leave", "die", "pause", "cut"))
    count = context.knob(context.random, f"{kind}s", *counts)
    if count:
        ProgramPool(context, kind, partial(make, context)).begin(count, changes=changes)


def _transactions(context: RunContext) -> None:
    """One kind of program does the work of both subscriptions, or each subscription has its own."""
    group = queue = None
    if "groups" in context.features:
        group = context.subscription("copy", is_queue=False, is_transactional=True)
    if "queues" in context.features:
        queue = context.subscription("jobs", is_queue=True, is_transactional=True)
    kinds: dict[str, tuple[Subscription | None, Subscription | None]] = {"transactor": (group, queue)}
    if group and queue and context.knob(context.random, "apart", False, True):
        kinds = {"copier": (group, None), "jobber": (None, queue)}
    for kind, (reads, works) in kinds.items():
        _start_pool(context, kind, partial(Transactor, group=reads, queue=works), 2 // len(kinds), 2)


def _is_alone_too(context: RunContext) -> bool:
    """Whether a feature that transactions use also has programs without them."""
    return "transactions" not in context.features or context.knob(context.random, "alone too", False, True)


def _groups(context: RunContext) -> None:
    if _is_alone_too(context):
        subscription = context.subscription(
            "read",
            is_queue=False,
            is_transactional=False,
            starts_at_end=context.knob(context.random, "starts at the end", False, True),
            hears_of_gaps=context.knob(context.random, "hears of gaps", False, True),
        )
        _start_pool(context, "member", partial(Member, subscription=subscription), 1, 1, 2)


def _queues(context: RunContext) -> None:
    is_operated = not context.features.isdisjoint(("letters", "pause"))
    if _is_alone_too(context) or is_operated:
        subscription = context.subscription("work", is_queue=True, is_transactional=False)
        pauses = Pauses(context, subscription)
        _start_pool(
            context,
            "hand",
            partial(FailingWorker, subscription=subscription, pauses=pauses, refused=subscription.refused),
            1,
        )
        if is_operated:
            Operator(context, subscription, pauses)


def _priorities(context: RunContext) -> None:
    if (
        "restore" not in context.features
    ):  # the model follows the restore of one topic, without its companions
        _start_pool(context, "prioritizer", Prioritizer, 1)


def _slots(context: RunContext) -> None:
    shared = {
        "subscription": context.subscription("limited", is_queue=True, is_transactional=False),
        "starts": Starts(context),
    }
    _start_pool(context, "limiter", partial(LimitedWorker, **shared), 2)
    _start_pool(context, "canceller", partial(Canceller, **shared), 1)


def _backlogs(context: RunContext) -> None:
    backlog = backlogs.Backlog(context)
    backlogs.BacklogProducer(context, backlog)
    _start_pool(context, "patient", partial(backlogs.BacklogWorker, backlog=backlog), 1, 2)


def _ledger(context: RunContext) -> None:
    _start_pool(context, "teller", ledger.Teller, 1, 2)
    _start_pool(context, "auditor", ledger.Auditor, 1)
    ledger.BankBackupTaker(context)
    _start_pool(context, "usher", ledger.Usher, 0, 3)


def _idempotency(context: RunContext) -> None:
    calls = idempotency.Calls()
    _start_pool(context, "repeater", partial(idempotency.IdempotentSender, calls=calls), 2)
    idempotency.DuplicateChecker(context, calls)


def _compacted(context: RunContext) -> None:
    kept_ms = context.knob(context.random, "keeps deletions", 0, 86_400_000)
    config = context.topics[TOPICS[-1]]["config"]
    config["delete_retention_ms"] = kept_ms
    context.compacted.append(TOPICS[-1])
    if "growth" not in context.features or context.knob(
        context.random, "compacted at once", False, False, True
    ):
        config["cleanup_policy"] = "compact"  # otherwise later, since it cannot grow any more then
        config["compaction_lag_ms_max"] = context.knob(context.random, "erases within", -1, -1, 2000)


def _retained(context: RunContext) -> None:
    for name in context.random.sample(TOPICS, context.random.randint(1, len(TOPICS))):
        config = context.topics[name]["config"]
        config["retention_bytes"] = context.knob(context.random, "retains", 0, 2 * SEGMENT_BYTES)
        if "cleanup_policy" in config:
            config["cleanup_policy"] = "both"


def _indexed(context: RunContext) -> None:
    """Such a topic has no retention. Growth and trims are tried, and refused."""
    config = context.topics[TOPICS[-1]]["config"]
    config.pop("retention_bytes", None)
    config |= {"cleanup_policy": "compact", "key_index": "true"}


def _action(name: str, action: admins.Action, seconds: float) -> Feature:
    return Feature(name, partial(admins.Admin, name=name, action=action, seconds=seconds))


FEATURES: Final = (
    Feature("transactions", _transactions),
    Feature("groups", _groups),
    Feature("queues", _queues),
    Feature("schedules", lambda context: _start_pool(context, "scheduler", Scheduler, 1)),
    Feature("tables", lambda context: _start_pool(context, "tabler", TableClient, 1), needs=("compaction",)),
    _action("compaction", admins.compact, 0.7)._replace(shape=_compacted),
    Feature("retention", shape=_retained),
    _action("trimming", admins.trim, 2.0),
    _action("growth", admins.grow, 2.0),
    _action("reassignment", admins.reassign, 2.0),
    _action("deletion", admins.remake, 5.0),
    Feature("backup", admins.BackupTaker),
    Feature("restore", needs=("backup",)),
    Feature(
        "keys", lambda context: _start_pool(context, "keyholder", KeyClient, 2, 3), _indexed, ("compaction",)
    ),
    Feature("slots", _slots),
    Feature("letters", needs=("queues",)),
    Feature("pause", needs=("queues",)),
    Feature("priorities", _priorities),
    Feature("cron", CronClient),
    Feature(
        "ledger", _ledger, lambda context: context.own_topics.update(ledger.TOPICS | ledger.COUNTING_TOPICS)
    ),
    Feature(
        "backlogs", _backlogs, lambda context: context.own_topics.update({backlogs.TOPIC: {"partitions": 1}})
    ),
    Feature("balancing", balancing.Replacer, lambda context: context.own_topics.update(balancing.TOPICS)),
    Feature("journal loss", JournalFaults),
    Feature("idempotency", _idempotency, lambda context: context.own_topics.update(idempotency.TOPICS)),
    Feature("receipts", receivers.Receiver, lambda context: context.own_topics.update(receivers.TOPICS)),
    Feature("tunnels", tunnels.TunnelClient, lambda context: context.own_topics.update(tunnels.TOPICS)),
    Feature("sendfile", from_files.begin),
    Feature("tour", admin_calls.begin, lambda context: context.own_topics.update(admin_calls.TOPICS)),
    Feature("tasks", orders.begin),
    Feature("standby", standby.begin, standby.shape),
    Feature("catch-up", catch_up.begin, lambda context: context.own_topics.update(catch_up.TOPICS)),
    Feature("gaps", gaps.begin),
    Feature("time ranges", time_ranges.begin, lambda context: context.own_topics.update(time_ranges.TOPICS)),
    Feature("key writers", key_writers.begin, key_writers.shape),
)
NAMES: Final = tuple(feature.name for feature in FEATURES)


def drawn(seed: int) -> frozenset[str]:
    """Few in some runs, nearly all in others, transactions in most, and backlogs in all."""
    random = Random(f"features {seed}")
    share = random.choice((0.25, 0.5, 0.8))
    chosen = whole(name for name in NAMES if random.random() < SHARES.get(name, share))
    if seed < STANDBY_FIRST_SEED:
        chosen -= {"standby"}
    if "standby" in chosen:
        chosen -= LATER_FEATURES
    return chosen if seed >= TASKS_FIRST_SEED else chosen - {"tasks", "catch-up", *LATER_FEATURES}


def drawn_with_standby(seed: int) -> tuple[str, ...]:
    """A standby, the bank or tasks, and a few other features."""
    random = Random(f"features {seed}")
    left_out = {*NOT_WITH_STANDBY, *LATER_FEATURES, "standby", "ledger", "tasks"}
    others = [name for name in NAMES if name not in left_out]
    usual = [name for name in USUAL_WITH_STANDBY if random.random() < 0.35]
    return ("standby", random.choice(("ledger", "tasks")), *usual, *random.sample(others, 2))


def whole(names: Iterable[str]) -> frozenset[str]:
    """These, and what they need. A standby is left out if another feature cannot have one."""
    chosen = frozenset(names)
    if not chosen.isdisjoint(NOT_WITH_STANDBY):
        chosen -= {"standby"}
    assert chosen <= set(NAMES), f"{sorted(chosen)} are features"
    return chosen.union(*(feature.needs for feature in FEATURES if feature.name in chosen))


def shape(context: RunContext) -> None:
    """Decide how the topics are made."""
    for name in TOPICS:
        context.topics[name] = {
            "partitions": context.knob(context.random, "partitions", 1, 2, 2, 3),
            "replicas": context.knob(context.random, "replicas", 3, 3, 2),
            "config": {"segment_bytes": SEGMENT_BYTES, "retention_ms": -1},
        }
    for feature in FEATURES:
        if feature.name in context.features:
            feature.shape(context)


def begin(context: RunContext) -> None:
    """Start the programs. Every run has plain writers and reports."""
    _start_pool(context, "writer", Writer, 1)
    _start_pool(context, "reporter", Reporter, 1)
    for feature in FEATURES:
        if feature.name in context.features:
            feature.begin(context)


# --- meetings -------------------------------------------------------------------------------------------


class Meeting(NamedTuple):
    """Two features that have both had an effect on one topic, or in one committed transaction."""

    place: str
    first: str
    second: str


def meetings(model: Model) -> Counter[Meeting]:
    """Those of a run."""
    found = [("topic", topic.features) for topic in model.topics.values()]
    found += [
        ("transaction", act.features | {"transactions"})
        for act in model.acts
        if act.is_transaction and act.counts
    ]
    return Counter(
        Meeting(place, *pair)
        for place, names in found
        for pair in combinations(sorted(names, key=NAMES.index), 2)
    )


def meetings_told(met: Counter[Meeting]) -> Iterator[str]:
    """A table for each place."""
    for place, title in (("topic", "topics on which"), ("transaction", "committed transactions in which")):
        names = [
            name for name in NAMES if place == "topic" or any(at == place and name in two for at, *two in met)
        ]
        yield f"{title} two features met:"
        yield " " * 13 + "".join(f"{name[:6]:>7}" for name in names[:-1])
        for row, name in enumerate(names[1:], start=1):
            yield f"{name:13}" + "".join(f"{met[Meeting(place, other, name)]:7}" for other in names[:row])
