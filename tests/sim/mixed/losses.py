"""Runs in which committed records are lost, in the ways that the manual allows.

A loss must stay that small. The model forgets the lost records, and all other promises of `judge` hold as
before: whatever is acknowledged afterwards is delivered, counted, kept by retention and backed up. Besides:

unreported-loss     a broker warns of the election that has lost records (rule 14)
copy-destroyed      a replica that still has lost records sets them aside (rule 5)
miscounted-jobs     a queue without workers counts each job that it has yet to deliver (rule Q1)
miscounted-lag      a group without members lags by each record that it has yet to read (rule G8)
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

from millpond.client import Client
from millpond_broker.core.cluster import planner
from millpond_broker.core.queues import available_records
from tests.sim.cluster.disks import STAYS_FULL, forgettable
from tests.sim.cluster.nemesis import BAD_DISKS
from tests.sim.cluster.process import DATA_DIR, BrokerHost
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.model import Entry, Log, Subscription, Topic
from tests.sim.names import DirectoryNode, FileNode, walk

POWER: Final = "power"
UNCLEAN: Final = "unclean"
FORGET: Final = "forget"
KINDS: Final = (POWER, UNCLEAN, FORGET)
FIRST_SEED: Final = 1000
"""Scenarios and planted bugs lie below."""
SHARE: Final = 0.25
"""Of the random runs, those that lose records."""
EXTRA_SECONDS: Final = 6.0
"""Of faults in such a run. An election in doubt waits for several."""
GRACE_MS: Final = 2000
"""For which the controller waits for an absent replica in such a run, in place of 30 seconds."""
AHEAD_MIN: Final = 4
"""How far ahead of its leases a queue stores that it may lease. A filter has to get past that."""
ABSENT_SECONDS: Final = 6.5
"""For which the only whole copy stays away, which is longer than any election waits."""
LEFT_OUT_FEATURES: Final = frozenset(
    {"keys", "slots", "cron", "tasks", "balancing", "journal loss", "catch-up"}
)
"""The first four name records by version, key or time, and cannot tell a lost one from a mistake. The next
two turn machines off and corrupt copies themselves. The last keeps a replica out of sync."""
LEFT_OUT_FAULTS: Final = frozenset({*BAD_DISKS, "sync fails", STAYS_FULL})
"""These are judged on the promise that another replica has every record."""
REJECTED_KEY: Final = b"k0"
FILTER: Final = "key in (k1, k2, k3) or key matches *.*"
"""It accepts all other keys of `writers`."""
WARNINGS: Final = ("election_in_doubt",)


def drawn(seed: int) -> str | None:
    """The kind of loss in the random run of this seed, if it has any."""
    random = Random(f"losses {seed}")
    return random.choice(KINDS) if seed >= FIRST_SEED and random.random() < SHARE else None


@contextmanager
def small_margins() -> Iterator[None]:
    """While it lasts, brokers go by GRACE_MS and AHEAD_MIN."""
    make = planner._PlanInput

    def hurried(*arguments: Any, **named: Any) -> Any:
        inputs = make(*arguments, **named)
        return replace(inputs, options=replace(inputs.options, cut_grace_ms=GRACE_MS))

    with (
        patch.object(planner, "_PlanInput", hurried),
        patch.object(available_records, "AHEAD_MIN", AHEAD_MIN),
    ):
        yield


@dataclass(frozen=True)
class _Loss:
    log: Log
    entries: list[Entry]
    copies: list[Entry]
    """Those of them that some other replica still had on its disk."""


class Losses:
    """Brings the losses about, and judges what brokers do about them."""

    def __init__(self, context: RunContext, kind: str) -> None:
        self._context = context
        self._world = context.world
        self._kind = kind
        self._random = Random(f"losing {context.world.seed}")
        self._losses: list[_Loss] = []
        self._warned: set[str] = set()
        self.absent: BrokerHost | None = None
        """The broker that has the only whole copies, while it is off."""
        context.invariants.may_lose = True
        context.watch.on_lost = self._lost
        context.world.on_warning.append(self._hear)

    def shape(self) -> None:
        """Give the topics the settings with which the loss can happen."""
        interval_ms = self._context.knob(self._random, "syncs every", 1500, 5000)
        for made in self._context.topics.values():
            if self._kind == POWER:
                made["config"] |= {"flush": "interval", "flush_interval_ms": interval_ms}
                made["config"]["segment_bytes"] *= 8  # a full segment is synced
            elif self._kind == UNCLEAN:
                made |= {"replicas": 2, "min_insync": 1}
                made["config"]["unclean_election"] = "true"
            else:
                made["replicas"] = 2

    def begin(self) -> None:
        """Plan the losses, and start the program that counts."""
        context = self._context
        loses_at = context.knob(self._random, "loses at", 1.5, 2.5, 4.0)
        self._after(loses_at, self._strike)
        if context.knob(self._random, "subscribers stay away", False, True):
            self._after(
                loses_at - context.knob(self._random, "subscribers leave before", 0.0, 1.0), self._send_away
            )
        if self._kind == POWER and context.knob(self._random, "loses again", False, True):
            self._after(self._random.uniform(6.0, 9.0), self._strike)
        BacklogChecker(context, self)

    def _hear(self, event: str, fields: Mapping[str, Any]) -> None:
        if event in WARNINGS:
            self._warned.add(fields["log"])

    # --- striking ---------------------------------------------------------------------------------------

    def _after(self, seconds: float, action: Callable[[], None]) -> None:
        def unless_over() -> None:
            if self._context.phase is Phase.BUSY:
                action()

        self._world.loop.call_later(seconds, unless_over)

    def _strike(self) -> None:
        topics = [topic for topic in self._context.model.living() if topic.name in self._context.topics]
        states = [state for topic in topics for state in topic.image.partitions if len(state.isr) > 1]
        if self._kind == POWER:
            self._power_fails()
        elif not states:
            self._after(0.5, self._strike)
        else:
            lagging, whole = (self._world.hosts[at] for at in self._random.choice(states).isr[:2])
            if self._kind == UNCLEAN:
                self._turn_off(lagging, 1.5)
                self._after(1.4, lambda: self._lose_the_whole_copy(whole))
            else:
                self._forget(lagging, whole)

    def _power_fails(self) -> None:
        for host in self._world.hosts.values():
            host.kill(power=True)

    def _forget(self, lossy: BrokerHost, whole: BrokerHost) -> None:
        """Only writes since a log's last checkpoint go without a trace, so this waits for some."""
        held = () if lossy.broker is None else lossy.broker._partitions or ()
        places = {
            each.key: forgettable(each.log)
            for each in held
            if each.log is not None and each.name.topic in self._context.topics
            if each.high_watermark == each.log.log_end and whole.broker_id in self._replicas(each.key)
        }
        if not any(places.values()):
            self._after(0.02, self._strike)
            return
        self._lose_the_whole_copy(whole)
        self._power_fails()
        for key, found in places.items():
            if found and lossy.disk.exists(found[0][0]):
                self._world.note(f"broker {lossy.broker_id} forgets the end of {key}")
                lossy.disk.cut(*found[self._random.randrange(len(found)) // 2])

    def _replicas(self, key: tuple[bytes, int]) -> tuple[int, ...]:
        topic = self._world.image.topics.get(key[0])
        return () if topic is None else topic.partitions[key[1]].replicas

    def _lose_the_whole_copy(self, host: BrokerHost) -> None:
        self.absent = host
        self._turn_off(host, ABSENT_SECONDS)

    def _turn_off(self, host: BrokerHost, seconds: float) -> None:
        def turn_on() -> None:
            self.absent = None if self.absent is host else self.absent
            host.is_kept_off = False
            host.start()

        host.is_kept_off = True
        host.kill()
        self._world.loop.call_later(seconds, turn_on)

    def _send_away(self) -> None:
        """Until the faults end, so that counts, retention and backups have only what is stored."""
        self._context.subscriptions_are_away = True

    # --- judging ----------------------------------------------------------------------------------------

    def _lost(self, log: Log, entries: list[Entry], leader: BrokerHost) -> None:
        self._world.count(f"losses: {self._kind}")
        copies = []
        if log.topic.image.config.flush == "commit":  # other copies may be torn, and are cut at their start
            others = [host for host in self._world.hosts.values() if host is not leader]
            files = [data for host in others for data in _contents(host, DATA_DIR / "partitions")]
            visible = (entry for entry in entries if entry.is_visible)  # aborted records are not set aside
            copies = [entry for entry in visible if any(entry.batch in data for data in files)]
        self._losses.append(_Loss(log, entries, copies))

    def wrong(self) -> Iterator[Anomaly]:
        """What is amiss once the cluster is whole again."""
        files = [data for host in self._world.hosts.values() for data in _contents(host, DATA_DIR)]
        for loss in self._losses:
            topic = loss.log.topic
            if topic.is_deleted:
                continue
            if f"{topic.name}-{loss.log.number}" not in self._warned:
                yield Anomaly("unreported-loss", f"{loss.entries[:3]}")
            may_remove = topic.is_compacted or not topic.features.isdisjoint(("retention", "trimming"))
            for entry in () if may_remove else loss.copies:
                self._world.count("copies kept")
                as_set_aside = json.dumps((entry.value or b"").decode()).encode()
                if not any(entry.batch in data or as_set_aside in data for data in files):
                    yield Anomaly("copy-destroyed", f"{entry}")


def _contents(host: BrokerHost, directory: Path) -> list[bytes]:
    node = host.disk._lookup(directory)
    if not isinstance(node, DirectoryNode):
        return []
    return [bytes(each.pages.cached) for each in walk(node) if isinstance(each, FileNode)]


class BacklogChecker(Program):
    """It counts the backlogs of subscriptions that stay away, and moves partitions off the absent broker."""

    def __init__(self, context: RunContext, losses: Losses) -> None:
        self._losses = losses
        super().__init__(context, "accountant")
        self._moves = self.knob("replaces the absent", False, True)
        self._filters = self.knob("filters what may be lost", False, True)

    async def once(self, client: Client) -> None:
        await self.rest(0.7)
        for topic in self.model.living():
            if topic.name not in self.context.topics or topic.name in self.context.away:
                continue
            if self._filters:
                await self._set_filters(client, topic)
            if self._moves:
                await self._move_away(client, topic)
            for subscription in self.model.subscriptions if self.context.subscriptions_are_away else ():
                if (
                    topic.name in subscription.topics
                    and not subscription.is_transactional
                    and not subscription.starts_at_end
                ):
                    await self._count(client, subscription, topic)

    async def _set_filters(self, client: Client, topic: Topic) -> None:
        """A filter settles records that were never leased, even while no worker runs."""
        for subscription in self.model.subscriptions:
            settings = topic.image.queues.get(subscription.name)
            if settings is not None and not settings.filter and not subscription.is_transactional:
                subscription.rejected_key = REJECTED_KEY
                await client.admin.alter_queue(topic.name, subscription.name, filter=FILTER)

    async def _move_away(self, client: Client, topic: Topic) -> None:
        absent = self._losses.absent
        for log, state in zip(topic.logs, topic.image.partitions, strict=False):
            if absent is not None and log.lost and absent.broker_id in state.replicas and not state.removing:
                others = [at for at in self.world.hosts if at not in (absent.broker_id, state.leader)]
                if state.leader is not None:
                    await client.admin.reassign(topic.name, {log.number: [state.leader, others[0]]})

    async def _count(self, client: Client, subscription: Subscription, topic: Topic) -> None:
        if topic.is_compacted or topic.restored_from is not None:
            return
        committed = [entry for log in topic.logs for entry in log.entries.values() if entry.part is None]
        if subscription.is_queue:
            queue = await client.admin.describe_queue(topic.name, subscription.name)
            counted = queue.ready + queue.leased + queue.waiting + queue.dead
        else:
            offsets = (await client.admin.describe_group(subscription.name)).offsets
            known = {each.partition for each in offsets if each.topic == topic.name}
            committed = [entry for entry in committed if entry.log.number in known]
            counted = sum(each.lag_records for each in offsets if each.topic == topic.name)
        owed = [
            entry
            for entry in committed
            if entry not in subscription.done and entry.key != subscription.rejected_key
            if not (entry.is_lost or entry.has_returned)
            if entry.offset >= entry.log.start and not _is_behind_open(entry)
        ]
        self.world.count("backlogs counted after a loss")
        if counted < len(owed) and not topic.is_deleted:
            name = "miscounted-jobs" if subscription.is_queue else "miscounted-lag"
            raise Anomaly(
                name, f"{subscription.name} has {counted} in {topic}, and lacks {len(owed)}: {owed[:3]}"
            )


def _is_behind_open(entry: Entry) -> bool:
    """Whether a transaction may have held the record up while it was counted."""
    earlier = (each for each in entry.log.entries.values() if each.offset < entry.offset)
    return any(each.part is not None for each in earlier)
