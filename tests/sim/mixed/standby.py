"""A second cluster with faults of its own, a mirror that dies and loses its link, and a promotion at a random
time (rules M1 to M5). `promoted` judges what the standby then has.

Unless the plan lets the source vanish, it goes on after the promotion, so that the rest of the run is judged
as always. After a drain, it is opened again by force.

A drained source that has vanished may instead start again, become the standby of its successor, and be
promoted by a second drain. It is then judged in the place of the first standby. A source that is not drained
may go back in time before the promotion (`rollback`).

false-loss          a mirror stops only for a source that may have lost committed records
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from random import Random
from typing import Final
from unittest.mock import patch

from millpond import mirror
from millpond.client import Client
from millpond.mirror._staging import Staging
from millpond.wire.errors import InvalidRequest, MillpondError, MirrorFenced
from tests.sim.cluster.disks import ROT
from tests.sim.cluster.nemesis import FAR_SECONDS, Mix, Nemesis
from tests.sim.cluster.run import ALL_FAULTS, START_SECONDS
from tests.sim.cluster.world import Anomaly, Neighbour, World
from tests.sim.mixed.admins import Admin
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.orders import AppHistory
from tests.sim.mixed.promoted import Promotion, StandbyChecker, go_on_with_orders, orders_as_of
from tests.sim.mixed.rollback import DiskCopy, Rollback, goes_back, may_have_lost
from tests.sim.mixed.standby_state import compare_at_promotions

FAULTS: Final = tuple(kind for kind in ALL_FAULTS if kind not in (ROT, "clock", "wrong clock", "client dies"))
"""Of the standby. Rot may take all replicas of a record, and the clocks would make the judgement wait."""
LOOK_SECONDS: Final = 0.25
MISHAPS: Final = ("dies", "gets a twin", "stands still", "loses its link", "has a slow link")
PROMOTED_WITHIN_SECONDS: Final = 9.0
RETURN_SECONDS: Final = 3.0
"""Of faults, while the first cluster is the standby."""


class Site:
    """The standby's machines, and whoever keeps a mirror running for them."""

    def __init__(
        self, context: RunContext, source: World, cluster: World, may_strike: Callable[[], bool]
    ) -> None:
        """Faults end for good once `may_strike` returns False."""
        self.context = context
        self.random = Random(f"standby {source.seed}")
        self.source = source
        self.cluster = cluster
        self._may_strike = may_strike
        self.is_promoted = False
        self.rollback: Rollback | None = None
        self.mirrors: list[Mirror] = []
        is_replicated = len(self.cluster.hosts) > 1
        count = self.random.choice((1, 2, 4)) if context.faults else 0
        kinds = self.random.sample(FAULTS if is_replicated else ("kill", "power", "stop", "pause"), count)
        self._nemesis = Nemesis(self.cluster, Mix(tuple(kinds), self.random.choice((1.0, 3.0))))
        if kinds:
            self._nemesis.begin()
        self._has_faults = bool(kinds)
        self._look()

    def _look(self) -> None:
        if self._has_faults and not self._may_strike():
            self._has_faults = False
            self._nemesis.heal()
        self.context.world.loop.call_later(LOOK_SECONDS, self._look)
        if self.is_promoted:
            return
        running = [each for each in self.mirrors if not each.has_ended]
        if not running:
            self._start_mirror()
        elif self._has_faults and self.random.random() < LOOK_SECONDS / 3:
            self._strike(running[-1], self.random.choice(MISHAPS))

    def _start_mirror(self) -> None:
        self.mirrors.append(Mirror(self, f"mirror{len(self.mirrors)} to {self.cluster.domain}"))

    def accepted(self, status: mirror.MirrorStatus) -> str | None:
        """Return the loss that the next mirror is to accept. Raises Anomaly for one that cannot have been."""
        if self.rollback is not None:
            return self.rollback.accepted_loss
        if status.loss and not may_have_lost(self.context):
            raise Anomaly("false-loss", status.problem)
        return status.loss or None

    def _strike(self, victim: Mirror, mishap: str) -> None:
        self.context.world.count(f"mirror {mishap}")
        seconds = self.random.choice((0.3, 1.5, 5.0))
        if mishap == "dies":
            victim.crash()
            victim.has_ended = True
        elif mishap == "gets a twin":
            self._start_mirror()
        elif mishap == "stands still":
            victim.pause(seconds)
        elif victim.owner in self.cluster.network.hosts_of:
            self._strike_link(victim.host_id, seconds, is_cut=mishap == "loses its link")

    def _strike_link(self, host_id: int, seconds: float, *, is_cut: bool) -> None:
        network = self.cluster.network
        for broker_id in self.cluster.hosts:
            for pair in ((host_id, broker_id), (broker_id, host_id)):
                if is_cut:
                    network.cut(*pair)
                    network.loop.call_later(seconds, network.repair, *pair)
                else:
                    network.link(*pair).delay = FAR_SECONDS / 3


class Predecessor(Program):
    """It uses the second cluster before that is reset, under the names that the source's programs use too.

    Each group is a queue here, and each queue a group. A member and a worker stay while the cluster is reset.
    """

    async def once(self, client: Client) -> None:
        await client.admin.create_topic("a", partitions=1, exist_ok=True)
        async with AsyncExitStack() as stack:
            producer = await stack.enter_async_context(client.producer())
            await producer.send("a", b"old", key=b"old")
            await producer.schedule("a", b"old", key=b"old", delay=3.0)
            for name in ("clerks", "jobs"):
                member = await stack.enter_async_context(client.consumer("a", group=name))
                await member.poll(1, 0.2)
            for name in ("tellers", "copy"):
                worker = await stack.enter_async_context(client.worker("a", group=name))
                await worker.poll(1, 0.2)
            await mirror.reset(client)
            self.stopping = True
            self.world.count("standbys that were in use")


class Mirror(Program):
    """It ends when it is fenced or refused."""

    last_phase = Phase.FINISHING

    def __init__(self, site: Site, name: str) -> None:
        self._site = site
        super().__init__(site.context, name)
        self.neighbour = site.source

    async def once(self, client: Client) -> None:
        every = self.knob("mirrors every", 0.3, 1.0, 2.0)
        async with await self.connect_to(self._site.cluster) as standby:
            loss = self._site.accepted(await mirror.status(standby))
            try:
                await mirror.run(client, standby, every=every, on_status=self._count, accept_loss=loss)
            except (MirrorFenced, InvalidRequest) as error:
                self.heard(error)
                await asyncio.sleep(1.0)  # its successor would be refused too
            finally:
                self.stopping = True

    def _count(self, status: mirror.MirrorStatus) -> None:
        self.world.count("mirror's problems" if status.problem else "mirror's moments")


class Promoter(Admin):
    """It promotes the standby once, and insists on that."""

    last_phase = Phase.FINISHING

    def __init__(self, site: Site) -> None:
        self._site = site
        self.drains = site.context.knob(site.random, "drains", False, False, True)
        self.drains &= (
            "receipts" not in site.context.features
        )  # those are promised a message while one is ready
        super().__init__(site.context, f"promoter of {site.cluster.domain}", self._nothing, 0.0)
        self.neighbour = site.source
        self._began_at = _note_beginnings_of_moments(site.context)
        self._disk_copy: DiskCopy | None = None
        self._has_lost_by_settings = False
        """Whether the promotion has reported a loss in the standby that a topic's settings allow."""
        if not self.drains and goes_back(site.context):
            self.world.loop.call_later(
                self.knob("copies disks after", self.random.uniform(0.0, 6.0)), self._copy_disks
            )

    def _copy_disks(self) -> None:
        self._disk_copy = DiskCopy(self.world)

    async def _nothing(self, *_given: object) -> None: ...

    def outstanding(self) -> list[Anomaly]:
        return [] if self.stopping else [Anomaly("not-promoted", "the standby cannot be promoted")]

    async def once(self, client: Client) -> None:
        await asyncio.sleep(self.knob("promotes after", self.random.uniform(1.0, PROMOTED_WITHIN_SECONDS)))
        async with await self.connect_to(self._site.cluster) as standby:
            if not await self._is_to_promote(standby):
                self._site.is_promoted = self.stopping = self.context.is_standby_settled = True
                return
            promotion = None
            while promotion is None:
                try:
                    promotion = await self._promote(client, standby)
                except MillpondError as error:
                    self.heard(error)
                    await asyncio.sleep(0.5)
                # After rot, the source may never have a whole moment again.
                if promotion is None and (self.world.rotted or self._has_lost_by_settings):
                    await self._end_drain(client)
                    self._site.is_promoted = self.stopping = True
                    await self.insist(lambda: mirror.reset(standby))
                    self.context.is_standby_settled = True
                    return
        self._site.is_promoted = True
        self.world.count("drains" if self.drains else "promotions")
        self.context.is_standby_settled = True
        await self._after_promotion(client, promotion)
        self.stopping = True

    async def _is_to_promote(self, standby: Client) -> bool:
        """Let the source go back, if the run has that. Returns False if the standby has followed it."""
        site = self._site
        if self._disk_copy is None:
            return True
        while site.rollback is None:
            has_moment = (await mirror.status(standby)).moment is not None
            if may_have_lost(self.context):
                return True
            if has_moment and self.context.phase is not Phase.BUSY:
                survivors = site.mirrors if self.knob("mirror survives", False, True) else []
                site.rollback = Rollback(self.context, self._disk_copy, site.cluster, [self, *survivors])
            await asyncio.sleep(LOOK_SECONDS)
        while not site.rollback.stopping:
            await asyncio.sleep(LOOK_SECONDS)
        return site.rollback.is_to_promote

    async def _after_promotion(self, client: Client, promotion: Promotion) -> None:
        context = self.context
        app_history = orders_as_of(context, promotion.moment_at)
        if self.drains and _moves_back(context):
            Failback(context, self._site.cluster, promotion, app_history)
        else:
            StandbyChecker(context, self._site.cluster, promotion, app_history)
            await self._end_drain(client)

    async def _promote(self, client: Client, standby: Client) -> Promotion | None:
        """Returns None if the standby has no moment yet, or cannot be judged."""
        status = await mirror.status(standby)
        if status.role == "primary" and status.other:  # the last attempt has done it, and did not hear of it
            return self._promotion(self._moment)
        if status.moment is None:
            await asyncio.sleep(LOOK_SECONDS)
            return None
        self._moment = status.moment.timestamp()
        options = {"drain_source": client, "drain_timeout": self.knob("waits for jobs", 0.0, 1.0)}
        promoted = await mirror.promote(standby, **options if self.drains else {})
        if promoted.missing:
            if not set(promoted.missing) <= _allowed_losses(standby):
                raise Anomaly("standby-lacks", f"{promoted.missing}")
            self.world.count("standby's own losses")
            self._has_lost_by_settings = True
            return None
        return self._promotion(promoted.moment.timestamp())

    def _promotion(self, moment: float) -> Promotion:
        now = self.model.now()
        at = now if self.drains else self._began_at[round(1000 * moment)]
        return Promotion(at, now)

    async def _end_drain(self, client: Client) -> None:
        if self.drains:
            await self.insist(lambda: mirror.reopen(client, force=True))


def _allowed_losses(standby: Client) -> set[str]:
    """Return what a promotion may report: losses in partitions that may have had an unclean election."""
    return {
        f"the standby has lost records of {name}-{each.partition}"
        for name, topic in standby.connection.view.topics.items()
        for each in topic.partitions
        if topic.config.get("unclean_election") == "true" and each.leader_epoch > 0
    }


def _note_beginnings_of_moments(context: RunContext) -> dict[int, float]:
    """Return the true time of each moment from now on, by its time on the standby's clock."""
    began_at: dict[int, float] = {}
    standby_ms = Staging.standby_ms

    def noting(staging: Staging, at: float | None = None) -> int:
        at_ms = standby_ms(staging, at)
        if at is not None:
            began_at.setdefault(at_ms, at)
        return at_ms

    context.patches.enter_context(patch.object(Staging, "standby_ms", noting))
    return began_at


def _moves_back(context: RunContext) -> bool:
    """Whether the first cluster is to be promoted again. One that has lost data may never be whole."""
    is_wanted = context.knob(Random(f"return {context.world.seed}"), "moves back", False, True, True)
    return context.source_vanishes and is_wanted and not may_have_lost(context)


class Failback(Program):
    """It lets the promoted cluster work for a while, and then drains it into the first one."""

    last_phase = Phase.FINISHING

    def __init__(
        self, context: RunContext, successor: World, first: Promotion, app_history: AppHistory | None
    ) -> None:
        super().__init__(context, "returner")
        self.neighbour = successor
        self._first = first
        self._app_history = app_history
        self._workers = go_on_with_orders(context, successor, app_history)
        self._site: Site | None = None
        context.awaited_in_standby.append(self._outstanding)

    def _outstanding(self) -> list[Anomaly]:
        return [] if self.stopping else [Anomaly("not-promoted", "the first cluster cannot take over again")]

    async def once(self, client: Client) -> None:
        if self._site is None:
            await self._begin()
        assert self._site is not None, "it has begun"
        await asyncio.sleep(self.random.uniform(0, RETURN_SECONDS))
        async with await self.connect_to(self.world) as first:
            status = await mirror.status(first)
            if status.role != "primary":  # otherwise the last attempt has done it, and did not hear of it
                promoted = await mirror.promote(first, drain_source=client, drain_timeout=0.5)
                if promoted.missing:
                    raise Anomaly("standby-lacks", f"{promoted.missing}")
        self._site.is_promoted = True
        self.world.count("moves back")
        for worker in self._workers:
            worker.crash()
        StandbyChecker(
            self.context, self.world, self._first._replace(ended_at=self.model.now()), self._app_history
        )
        self.stopping = True

    async def _begin(self) -> None:
        """Start the first cluster again once it has vanished, and a mirror to it."""
        assert self.neighbour is not None, "it is set at the start"
        hosts = self.world.hosts.values()
        while not all(host.is_kept_off for host in hosts):
            await asyncio.sleep(LOOK_SECONDS)
        self.context.watch.stop()
        for host in hosts:
            host.is_kept_off = False
            host.start()
        until = self.model.now() + RETURN_SECONDS
        self._site = Site(self.context, self.neighbour, self.world, lambda: self.model.now() < until)


def shape(context: RunContext) -> None:
    """Start the second cluster, and wait for it."""
    random = Random(f"second cluster {context.world.seed}")
    brokers = context.knob(random, "standby brokers", 1, 3, 3)
    cluster = Neighbour(context.world, brokers)
    for host in cluster.hosts.values():
        host.start()
    context.world.run(START_SECONDS, cluster.is_ready)
    if context.knob(random, "standby was in use", False, False, True):
        predecessor = Predecessor(context, "predecessor")
        predecessor.neighbour = cluster
        context.world.run(START_SECONDS, lambda: predecessor.stopping)


def begin(context: RunContext) -> None:
    """Start its faults and programs."""
    (cluster,) = context.world.neighbours
    promoter = Promoter(Site(context, context.world, cluster, lambda: context.phase is Phase.BUSY))
    context.awaited.append(promoter.outstanding)
    if promoter.drains:
        context.faults = (*context.faults, "a drain")
        compare_at_promotions(context)
