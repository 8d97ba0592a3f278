"""What strikes the containers: drawn from a seed, one fault or two at a time, with quiet between them.

The first fault kills the controller. The other kinds are dealt from a shuffled deck, so that none is dealt
twice before all have been. The seed also draws the role to strike and the duration; who has that role, the
cluster says at that time.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from docker.errors import APIError

from tests.chaos.containers import BROKERS, Containers
from tests.chaos.observer import Observer

QUIET_SECONDS: Final = (1.0, 5.0)
"""Between two strikes: about a quarter of the time."""
WHOLE_SECONDS_MAX: Final = 90.0
"""For every replica to be in sync again after all was healed: longer is a failure of its own."""
TWO_AT_ONCE: Final = 0.15
"""How often two brokers are struck at the same time."""
WAITS_FOR_WHOLE: Final = 0.6
"""How often the next strike waits until the cluster is whole. Otherwise it meets what is being repaired."""
FIRST_KILL_SECONDS: Final = 8.0
"""How long the controller stays down after the first fault: long enough for a failover on a busy machine."""


class Fault(NamedTuple):
    """One kind. `minority_recovers`: with one broker struck so, others take over meanwhile; else only its end
    helps: a leader that clients cannot reach goes on leading.

    Older engines, 20.10 among them, move published ports to the network that is left. There, `cut-clients`
    breaks every connection and lets clients come again; `cut` leaves no network, and is a cut everywhere.
    """

    begin: Callable[[Containers, int], None]
    end: Callable[[Containers, int], None]
    seconds: tuple[float, float]
    description: str
    """For the user, with {} for the broker."""
    minority_recovers: bool = True


def _cut_both(containers: Containers, broker: int) -> None:
    containers.cut(broker, "peers")
    containers.cut(broker, "clients")


def _join_both(containers: Containers, broker: int) -> None:
    containers.join(broker, "clients")
    containers.join(broker, "peers")


FAULTS: Final = {
    "kill": Fault(Containers.kill, Containers.start, (0.0, 12.0), "kill {}"),
    "term": Fault(Containers.stop, Containers.start, (0.0, 8.0), "stop {} gracefully"),
    "pause": Fault(Containers.pause, Containers.unpause, (1.0, 20.0), "pause {}"),
    "cut": Fault(_cut_both, _join_both, (2.0, 20.0), "disconnect {}"),
    "cut-peers": Fault(
        lambda containers, broker: containers.cut(broker, "peers"),
        lambda containers, broker: containers.join(broker, "peers"),
        (2.0, 20.0),
        "disconnect {} from other brokers",
    ),
    "cut-clients": Fault(
        lambda containers, broker: containers.cut(broker, "clients"),
        lambda containers, broker: containers.join(broker, "clients"),
        (2.0, 12.0),
        "disconnect {} from clients",
        minority_recovers=False,
    ),
}
CLIENT: Final = "client"
"""The name of what befalls clients: a writer is killed, and another begins."""
NAMES: Final = (*FAULTS, CLIENT)
NAMES_WHEN_RUNNING: Final = ("kill", "term", "pause")
"""The only faults that are applied to a user's own cluster."""
ROLES: Final = (
    *("any", "any", "leader", "leader", "leader", "controller", "controller", "controller"),
    *("majority", "all"),
)


def deal(names: Sequence[str], drawn: random.Random) -> Iterator[str]:
    """Yield kinds of faults forever, each once per round. `kill` comes first, if it is selected."""
    deck = drawn.sample(names, k=len(names))
    yield from sorted(deck, key=lambda name: name != "kill")
    while True:
        drawn.shuffle(deck)
        yield from deck


@dataclass
class Strike:
    """What was done, to whom, and when, by the monotonic clock."""

    names: tuple[str, ...]
    brokers: tuple[int, ...]
    began_at: float
    healing_at: float | None = None
    healed_at: float | None = None
    whole_at: float | None = None
    controller: int | None = None
    counts_from_heal: bool = field(default=False)
    """A majority was struck, or nobody can take over: what counts is how soon it works when that is over."""
    is_whole: bool = True
    """False: the engine did not do all of it, or not undo it at once. Its pauses say nothing."""
    leader_changes: int = 0
    """How far the leader epochs rose from this strike until the next, including during recovery."""
    controller_changes: int = 0

    def __str__(self) -> str:
        done = ", ".join(
            FAULTS[name].description.format(
                f"broker-{broker} (controller)" if broker == self.controller else f"broker-{broker}"
            )
            for name, broker in zip(self.names, self.brokers, strict=True)
        )
        return done if self.is_whole else f"{done} (Docker failed to apply it)"


class Nemesis:
    """Strikes until its time is over. `strikes` is what it did."""

    def __init__(
        self,
        containers: Containers,
        observer: Observer,
        names: Sequence[str],
        seed: int,
        *,
        crash_client: Callable[[], Awaitable[None]],
        tell: Callable[[str], None],
    ) -> None:
        self.strikes: list[Strike] = []
        self.client_faults = 0
        self.failures: list[str] = []
        self._containers = containers
        self._observer = observer
        self._names = [name for name in names if name != CLIENT]
        self._crash_client = crash_client
        self._random = random.Random(seed)
        self._deck = deal(names, self._random)
        self._tell = tell
        self._counted_epochs = 0
        self._counted_controller: int | None = None

    async def run(self, until: float) -> None:
        """At least one fault; the last one is healed, and the cluster whole, when this returns."""
        is_last = False
        await self._until_whole("the start")  # which also finds the controller
        while not (is_last or self.failures):
            await asyncio.sleep(self._random.uniform(*QUIET_SECONDS))
            waits = self._random.random() < WAITS_FOR_WHOLE
            name = next(self._deck)
            if name == CLIENT:
                await self._crash_client()
                self.client_faults += 1
            elif name == "kill" and not self.strikes:
                await self._kill_controller()
                waits = True
            else:
                await self._strike(name)
            is_last = time.monotonic() >= until
            if self.strikes and self.strikes[-1].whole_at is None and (waits or is_last):
                await self._until_recovered(self.strikes[-1])
        self._count_elections()

    async def _kill_controller(self) -> None:
        if self._observer.controller is None and not await self._until_whole("the start"):
            return
        controller = self._observer.controller
        assert controller is not None, "a whole cluster has one"
        strike = await self._apply(["kill"], [controller], FIRST_KILL_SECONDS)
        if not strike.is_whole:
            self.failures.append("Docker failed to kill and restart the controller")

    async def _strike(self, name: str) -> Strike:
        drawn = self._random
        role = drawn.choice(ROLES)
        count = {"majority": 2, "all": 3}.get(role, 2 if drawn.random() < TWO_AT_ONCE else 1)
        shuffled = drawn.sample(BROKERS, k=len(BROKERS))
        # More than one: mostly of one kind, which is what a power cut or a switch does.
        kinds = [name] * count
        if drawn.random() < 0.5:
            kinds[1:] = drawn.choices(self._names, k=count - 1)
        seconds = max(drawn.uniform(*FAULTS[kind].seconds) for kind in kinds)
        first = {"leader": self._observer.busiest, "controller": self._observer.controller}.get(role)
        brokers = sorted(shuffled, key=lambda broker: broker != first)[:count]
        return await self._apply(kinds, brokers, seconds)

    async def _apply(self, kinds: Sequence[str], brokers: Sequence[int], seconds: float) -> Strike:
        """Apply one fault to each of the brokers, and undo them after `seconds`."""
        self._count_elections()
        faults = [FAULTS[name] for name in kinds]
        strike = Strike(tuple(kinds), tuple(brokers), time.monotonic(), controller=self._observer.controller)
        strike.counts_from_heal = len(brokers) > 1 or not all(fault.minority_recovers for fault in faults)
        self.strikes.append(strike)
        overlap = "" if self._observer.is_whole else ", while the cluster is still recovering"
        self._tell(f"fault {len(self.strikes)}, for {seconds:.1f} s: {strike}{overlap}")
        await self._each(strike, [fault.begin for fault in faults])
        await asyncio.sleep(seconds)
        self._count_elections()  # the old controller may be elected again once it is back
        strike.healing_at = time.monotonic()
        await self._each(strike, [fault.end for fault in faults])
        if not strike.is_whole:
            await asyncio.to_thread(self._containers.heal)
        strike.healed_at = time.monotonic()
        self._tell(f"fault {len(self.strikes)} ended")
        return strike

    def _count_elections(self) -> None:
        """Attribute the changes in the metadata since the last call to the latest strike."""
        epochs = self._observer.leader_epochs
        controller = self._observer.controller or self._counted_controller
        if self.strikes:
            self.strikes[-1].leader_changes += epochs - self._counted_epochs
            self.strikes[-1].controller_changes += controller != self._counted_controller
        self._counted_epochs, self._counted_controller = epochs, controller

    async def _each(self, strike: Strike, what: Sequence[Callable[[Containers, int], None]]) -> None:
        """All at once: they are meant to meet."""
        async with asyncio.TaskGroup() as tasks:
            for do, broker in zip(what, strike.brokers, strict=True):
                tasks.create_task(self._one(strike, do, broker))

    async def _one(self, strike: Strike, do: Callable[[Containers, int], None], broker: int) -> None:
        """An engine on a busy machine cannot always do what it is told, as to freeze a container: that is
        said, and ends no run.
        """
        try:
            await asyncio.to_thread(do, self._containers, broker)
        except APIError as error:
            strike.is_whole = False
            self._tell(f"Docker returned an error for broker-{broker}: {str(error)[-200:]}")

    async def _until_whole(self, since: str) -> bool:
        """Wait until the cluster is whole. If that takes too long, record a failure and return False."""
        try:
            async with asyncio.timeout(WHOLE_SECONDS_MAX):
                await self._observer.becomes_whole()
        except TimeoutError:
            self.failures.append(
                f"the cluster did not recover within {WHOLE_SECONDS_MAX:.0f} s of {since}:"
                f" {self._observer.line()}"
            )
            return False
        return True

    async def _until_recovered(self, strike: Strike) -> None:
        assert strike.healed_at is not None, "it is over"
        if await self._until_whole(f"fault {len(self.strikes)}"):
            strike.whole_at = time.monotonic()
            self._tell(f"all replicas are in sync after {strike.whole_at - strike.healed_at:.1f} s")
