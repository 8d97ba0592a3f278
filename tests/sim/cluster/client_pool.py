"""Processes that do one job together in a run: they come, go, die, stand still, and are cut off."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from random import Random
from typing import Final, Generic, TypeVar

from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import World

P = TypeVar("P", bound=SdkProcess)

MEMBERS_MAX: Final = 5
CHANGE_SECONDS: Final = 3.0
"""Between two changes of the members, on average."""
PAUSE_SECONDS: Final = (0.5, 2.0, 5.0, 15.0)
CHANGES: Final = ("join", "leave", "die", "pause", "cut")


class ClientPool(ABC, Generic[P]):
    """Processes that share one job, and that join, leave, die and pause.

    `next_id`: for the host of another client. `kind`: what counts call a member.
    """

    def __init__(self, world: World, random: Random, next_id: Callable[[], int], kind: str) -> None:
        self.members: list[P] = []
        self._world = world
        self._random = random
        self._next_id = next_id
        self._kind = kind
        self._made = 0
        self._is_over = False

    def begin(self, members: int | None = None, *, changes: tuple[str, ...] = CHANGES) -> None:
        """Begin, with members that change like this."""
        for _ in range(members or self._random.choice((1, 2, 3, 3))):
            self.join()
        if changes:
            self._plan(changes)

    def join(self) -> P:
        """One more member."""
        number = self._made
        self._made += 1
        member = self._make(number)
        self.members.append(member)
        return member

    @abstractmethod
    def _make(self, number: int) -> P:
        """A member that has begun."""

    @abstractmethod
    def _has_died(self, member: P) -> None:
        """A member ended where it stood."""

    # --- changes ----------------------------------------------------------------------------------------

    def _plan(self, changes: tuple[str, ...]) -> None:
        seconds = self._random.expovariate(1 / CHANGE_SECONDS)
        self._world.loop.call_later(seconds, self._go_on, changes)

    def _go_on(self, changes: tuple[str, ...]) -> None:
        if not self._is_over:
            self._plan(changes)
            self.change(changes)

    def change(self, changes: tuple[str, ...]) -> None:
        """One of these happens."""
        what = self._random.choice(changes)
        if what == "join" or len(self.members) == 1:
            if len(self.members) < MEMBERS_MAX:
                self.join()
            return
        self._world.count(f"{self._kind}: {what}")
        member = self._random.choice(self.members)
        if what == "pause":
            member.pause(self._random.choice(PAUSE_SECONDS) * self._random.random())
        elif what == "cut":
            hosts = self._random.sample(list(self._world.hosts), self._random.choice((1, 1, 2)))
            self.cut_off(member, hosts, self._random.choice(PAUSE_SECONDS) * self._random.random())
        elif what == "die":
            self.die(member)
        else:
            self.leave(member)

    def cut_off(self, member: P, hosts: Sequence[int], seconds: float) -> None:
        """From these brokers."""
        pairs = [pair for host in hosts for pair in ((host, member.host_id), (member.host_id, host))]
        if self._random.random() < 0.3:
            pairs = pairs[::2]  # it is not heard, but hears
        for pair in pairs:
            self._world.network.cut(*pair)

        def repair() -> None:
            for pair in pairs:
                self._world.network.repair(*pair)

        self._world.loop.call_later(seconds, repair)

    def die(self, member: P) -> None:
        """It ends where it stands."""
        self.members.remove(member)
        member.crash()
        self._has_died(member)

    def leave(self, member: P) -> None:
        """It finishes what it has in hand, and leaves."""
        self.members.remove(member)
        member.stopping = True

    def stop(self) -> None:
        """The members stay as they are, and all of them run."""
        self._is_over = True
        for member in self.members:
            member.resume()
        if not self.members:
            self.join()
