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
    backlogs,
    balancing,
    from_files,
    keepers,
    ledger,
    orders,
    receivers,
    repeaters,
    standby,
    tourists,
    travellers,
)
from tests.sim.mixed.cron import Ticker
from tests.sim.mixed.jobs import Canceller, LimitedHand, Starts
from tests.sim.mixed.lost_journals import JournalThief
from tests.sim.mixed.model import Model, Team
from tests.sim.mixed.queues import Operator, Pauses, PickyHand, Prioritizer
from tests.sim.mixed.readers import Member, Reporter, Tabler
from tests.sim.mixed.registers import Keyholder
from tests.sim.mixed.stage import Program, Stage, Troupe
from tests.sim.mixed.transactors import Transactor
from tests.sim.mixed.writers import Scheduler, Writer

TOPICS: Final = ("a", "b")
"""So few that features meet. The second one is compacted, if any is."""
SEGMENT_BYTES: Final = 4096
SHARES: Final = {"transactions": 0.85, "backlogs": 1.0, "balancing": 0.15, "journal loss": 0.3, "tasks": 0.3}
"""Of the runs, those that have these features."""
TASKS_FIRST_SEED: Final = 1000
"""Earlier seeds are those of the quick tests, which run tasks apart."""
STANDBY_FIRST_SEED: Final = 100_000
NOT_WITH_STANDBY: Final = frozenset({"tunnels", "balancing"})
"""These replace parts of every broker, and know only one cluster."""
USUAL_WITH_STANDBY: Final = ("transactions", "groups", "schedules", "compaction", "letters")
"""These have state that a moment has to catch, so runs with a standby often have them."""


def _nothing(_stage: Stage) -> None:
    return


class Feature(NamedTuple):
    """`shape` changes `Stage.topics` before they are made; `begin` starts programs. A run that has it has
    those that it `needs`, too.
    """

    name: str
    begin: Callable[[Stage], object] = _nothing
    shape: Callable[[Stage], None] = _nothing
    needs: tuple[str, ...] = ()


def _cast(stage: Stage, kind: str, make: Callable[[Stage, str], Program], *counts: int) -> None:
    changes = stage.habits.get("changes", ("join", "leave", "die", "pause", "cut"))
    count = stage.habit(stage.random, f"{kind}s", *counts)
    if count:
        Troupe(stage, kind, partial(make, stage)).begin(count, changes=changes)


def _transactions(stage: Stage) -> None:
    """One kind of program does the work of both teams, or each team has its own."""
    group = queue = None
    if "groups" in stage.features:
        group = stage.team("copy", is_queue=False, is_transactional=True)
    if "queues" in stage.features:
        queue = stage.team("jobs", is_queue=True, is_transactional=True)
    kinds: dict[str, tuple[Team | None, Team | None]] = {"transactor": (group, queue)}
    if group and queue and stage.habit(stage.random, "apart", False, True):
        kinds = {"copier": (group, None), "jobber": (None, queue)}
    for kind, (reads, works) in kinds.items():
        _cast(stage, kind, partial(Transactor, group=reads, queue=works), 2 // len(kinds), 2)


def _is_alone_too(stage: Stage) -> bool:
    """Whether a feature that transactions use also has programs without them."""
    return "transactions" not in stage.features or stage.habit(stage.random, "alone too", False, True)


def _groups(stage: Stage) -> None:
    if _is_alone_too(stage):
        team = stage.team(
            "read",
            is_queue=False,
            is_transactional=False,
            starts_at_end=stage.habit(stage.random, "starts at the end", False, True),
            hears_of_gaps=stage.habit(stage.random, "hears of gaps", False, True),
        )
        _cast(stage, "member", partial(Member, team=team), 1, 1, 2)


def _queues(stage: Stage) -> None:
    is_operated = not stage.features.isdisjoint(("letters", "pause"))
    if _is_alone_too(stage) or is_operated:
        team = stage.team("work", is_queue=True, is_transactional=False)
        pauses = Pauses(stage, team)
        _cast(stage, "hand", partial(PickyHand, team=team, pauses=pauses, refused=team.refused), 1)
        if is_operated:
            Operator(stage, team, pauses)


def _priorities(stage: Stage) -> None:
    if "restore" not in stage.features:  # the model follows the restore of one topic, without its companions
        _cast(stage, "prioritizer", Prioritizer, 1)


def _slots(stage: Stage) -> None:
    shared = {"team": stage.team("limited", is_queue=True, is_transactional=False), "starts": Starts(stage)}
    _cast(stage, "limiter", partial(LimitedHand, **shared), 2)
    _cast(stage, "canceller", partial(Canceller, **shared), 1)


def _backlogs(stage: Stage) -> None:
    backlog = backlogs.Backlog(stage)
    backlogs.Flooder(stage, backlog)
    _cast(stage, "patient", partial(backlogs.PatientHand, backlog=backlog), 1, 2)


def _ledger(stage: Stage) -> None:
    _cast(stage, "teller", ledger.Teller, 1, 2)
    _cast(stage, "auditor", ledger.Auditor, 1)
    ledger.Registrar(stage)


def _idempotency(stage: Stage) -> None:
    calls = repeaters.Calls()
    _cast(stage, "repeater", partial(repeaters.Repeater, calls=calls), 2)
    repeaters.Counting(stage, calls)


def _compacted(stage: Stage) -> None:
    kept_ms = stage.habit(stage.random, "keeps deletions", 0, 86_400_000)
    config = stage.topics[TOPICS[-1]]["config"]
    config["delete_retention_ms"] = kept_ms
    stage.compacted.append(TOPICS[-1])
    if "growth" not in stage.features or stage.habit(stage.random, "compacted at once", False, False, True):
        config["cleanup_policy"] = "compact"  # otherwise later, since it cannot grow any more then
        config["compaction_lag_ms_max"] = stage.habit(stage.random, "erases within", -1, -1, 2000)


def _retained(stage: Stage) -> None:
    for name in stage.random.sample(TOPICS, stage.random.randint(1, len(TOPICS))):
        config = stage.topics[name]["config"]
        config["retention_bytes"] = stage.habit(stage.random, "retains", 0, 2 * SEGMENT_BYTES)
        if "cleanup_policy" in config:
            config["cleanup_policy"] = "both"


def _indexed(stage: Stage) -> None:
    """Such a topic has no retention. Growth and trims are tried, and refused."""
    config = stage.topics[TOPICS[-1]]["config"]
    config.pop("retention_bytes", None)
    config |= {"cleanup_policy": "compact", "key_index": "true"}


def _chore(name: str, chore: keepers.Chore, seconds: float) -> Feature:
    return Feature(name, partial(keepers.Keeper, name=name, chore=chore, seconds=seconds))


FEATURES: Final = (
    Feature("transactions", _transactions),
    Feature("groups", _groups),
    Feature("queues", _queues),
    Feature("schedules", lambda stage: _cast(stage, "scheduler", Scheduler, 1)),
    Feature("tables", lambda stage: _cast(stage, "tabler", Tabler, 1), needs=("compaction",)),
    _chore("compaction", keepers.compact, 0.7)._replace(shape=_compacted),
    Feature("retention", shape=_retained),
    _chore("trimming", keepers.trim, 2.0),
    _chore("growth", keepers.grow, 2.0),
    _chore("reassignment", keepers.reassign, 2.0),
    _chore("deletion", keepers.remake, 5.0),
    Feature("backup", keepers.Archivist),
    Feature("restore", needs=("backup",)),
    Feature("keys", lambda stage: _cast(stage, "keyholder", Keyholder, 2, 3), _indexed, ("compaction",)),
    Feature("slots", _slots),
    Feature("letters", needs=("queues",)),
    Feature("pause", needs=("queues",)),
    Feature("priorities", _priorities),
    Feature("cron", Ticker),
    Feature("ledger", _ledger, lambda stage: stage.own_topics.update(ledger.TOPICS)),
    Feature(
        "backlogs", _backlogs, lambda stage: stage.own_topics.update({backlogs.TOPIC: {"partitions": 1}})
    ),
    Feature("balancing", balancing.Replacer, lambda stage: stage.own_topics.update(balancing.TOPICS)),
    Feature("journal loss", JournalThief),
    Feature("idempotency", _idempotency, lambda stage: stage.own_topics.update(repeaters.TOPICS)),
    Feature("receipts", receivers.Receiver, lambda stage: stage.own_topics.update(receivers.TOPICS)),
    Feature("tunnels", travellers.Traveller, lambda stage: stage.own_topics.update(travellers.TOPICS)),
    Feature("sendfile", from_files.begin),
    Feature("tour", tourists.Tourist, lambda stage: stage.own_topics.update(tourists.TOPICS)),
    Feature("tasks", orders.begin),
    Feature("standby", standby.begin, standby.shape),
)
NAMES: Final = tuple(feature.name for feature in FEATURES)


def drawn(seed: int) -> frozenset[str]:
    """Few in some runs, nearly all in others, transactions in most, and backlogs in all."""
    random = Random(f"features {seed}")
    share = random.choice((0.25, 0.5, 0.8))
    chosen = whole(name for name in NAMES if random.random() < SHARES.get(name, share))
    if seed < STANDBY_FIRST_SEED:
        chosen -= {"standby"}
    return chosen if seed >= TASKS_FIRST_SEED else chosen - {"tasks"}


def drawn_with_standby(seed: int) -> tuple[str, ...]:
    """A standby, the bank or tasks, and a few other features."""
    random = Random(f"features {seed}")
    others = [name for name in NAMES if name not in {*NOT_WITH_STANDBY, "standby", "ledger", "tasks"}]
    usual = [name for name in USUAL_WITH_STANDBY if random.random() < 0.35]
    return ("standby", random.choice(("ledger", "tasks")), *usual, *random.sample(others, 2))


def whole(names: Iterable[str]) -> frozenset[str]:
    """These, and what they need. A standby is left out if another feature cannot have one."""
    chosen = frozenset(names)
    if not chosen.isdisjoint(NOT_WITH_STANDBY):
        chosen -= {"standby"}
    assert chosen <= set(NAMES), f"{sorted(chosen)} are features"
    return chosen.union(*(feature.needs for feature in FEATURES if feature.name in chosen))


def shape(stage: Stage) -> None:
    """Decide how the topics are made."""
    for name in TOPICS:
        stage.topics[name] = {
            "partitions": stage.habit(stage.random, "partitions", 1, 2, 2, 3),
            "replicas": stage.habit(stage.random, "replicas", 3, 3, 2),
            "config": {"segment_bytes": SEGMENT_BYTES, "retention_ms": -1},
        }
    for feature in FEATURES:
        if feature.name in stage.features:
            feature.shape(stage)


def begin(stage: Stage) -> None:
    """Start the programs. Every run has plain writers and reports."""
    _cast(stage, "writer", Writer, 1)
    _cast(stage, "reporter", Reporter, 1)
    for feature in FEATURES:
        if feature.name in stage.features:
            feature.begin(stage)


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
