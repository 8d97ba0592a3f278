"""Which releases of a program have workers, and which periodic tasks follow from that.

A release is one version of the code on one choice of queues. Releases are ordered by their first worker.

- Of the living releases that serve a task, the newest decides when the task runs, if at all.
- A schedule that no living release serves is removed by a worker of its queue, and by no other.
- For a while after each change, workers check for runs that have no job. So a schedule that comes back, or
  that a stalled worker removes late, misses no run.

All of this is the value of one key. `releases.Declarer` reads it, changes it here, and writes it on the
condition that it is unchanged.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from millpond._core.tasks.call import TaskInfo
from millpond._core.tasks.port import Repeated
from millpond._core.tasks.released.workers import GONE_MS, STORES_STARTS, UNHEARD_MS
from millpond._core.tasks.ticks import MISSED_MS, key_of_ticks, next_run, times_of
from millpond.wire.clocks import is_ahead

BEAT_MS: Final = 20_000
"""How often a worker says that its release still runs."""
SETTLE_MS: Final = 600_000
"""How long after a change the runs of a schedule are checked."""
SPEAKERS: Final = 3
"""How many workers of a release, its *speakers*, store heartbeats. The others only read until a place is
free.
"""
RELEASES_MAX: Final = 200
"""Beyond this number, the oldest releases without a worker are forgotten."""


class Release(Struct, omit_defaults=True):
    """What is known of one release. `queues` is None for all."""

    queues: list[str] | None
    speakers: dict[str, int] = {}
    """The time of the latest heartbeat of each worker that stores them."""
    applied: int = -1
    """The revision for which the release has last declared its schedules."""
    applied_ms: int = 0

    def serves(self, queue: str) -> bool:
        return self.queues is None or queue in self.queues


class Ticks(Struct, frozen=True):
    """A repeated message."""

    queue: str
    task: str
    when: Repeated

    @property
    def name(self) -> str:
        return f"{self.queue}/{key_of_ticks(self.task)}"


class Plan(Struct, omit_defaults=True):
    """When one task runs, or ran until its schedule was removed."""

    ticks: Ticks
    since_ms: int
    """When the task got these ticks."""
    releases: list[str] = []
    """The living releases that serve the task, whether it is periodic in them or not."""
    is_on: bool = True
    """False once the schedule was removed."""
    changed_ms: int = 0
    unchecked_ms: int | None = None
    """The runs after this time may lack their jobs."""
    before: tuple[Ticks, int] | None = None
    """The previous ticks. If they come back, as in a rollback, their missed runs are made up."""

    def doubt(self, since_ms: int, now_ms: int) -> None:
        """Note that the runs after `since_ms` have to be checked."""
        self.unchecked_ms = min(self.unchecked_ms or since_ms, since_ms)
        self.changed_ms = now_ms


class Deploys(Struct, omit_defaults=True):
    """The stored state."""

    releases: dict[str, Release] = {}
    """The oldest first."""
    living: list[str] = []
    """The releases that have a speaker, the oldest first."""
    plans: dict[str, Plan] = {}
    """By the first name of each task."""
    removed: dict[str, int] = {}
    """When each repeated message was given up, by `queue/id`. Workers keep removing it for a day, in case a
    stalled worker schedules it again.
    """
    revision: int = 0
    """Rises whenever workers have to declare again."""
    earlier_ms: int = 0
    """When a worker of an earlier millpond has last declared."""
    unstored_starts_ms: int = 0
    """The latest `last_unstored_start_ms`, which outlasts the speakers that it was taken from."""

    @property
    def last_unstored_start_ms(self) -> int:
        """Until when a worker may have begun a job without retries, and not stored that."""
        older = [release for name, release in self.releases.items() if not name.startswith(STORES_STARTS)]
        times = [at_ms + UNHEARD_MS for release in older for at_ms in release.speakers.values()]
        return max([self.unstored_starts_ms, *times])

    @property
    def wanted(self) -> list[str]:
        """The names of the messages that are to repeat."""
        return [plan.ticks.name for plan in self.plans.values() if plan.is_on]

    def correct_times(self, now_ms: int) -> bool:
        """Replace the times that a clock has stored while it was ahead. Returns whether there were any."""
        wrong = list[int]()

        def corrected(at_ms: int) -> int:
            if not is_ahead(at_ms, now_ms):
                return at_ms
            wrong.append(at_ms)
            return now_ms

        for release in self.releases.values():
            release.applied_ms = corrected(release.applied_ms)
            release.speakers = {worker: corrected(at_ms) for worker, at_ms in release.speakers.items()}
        for plan in self.plans.values():
            plan.since_ms = corrected(plan.since_ms)
            plan.changed_ms = corrected(plan.changed_ms)
            plan.unchecked_ms = plan.unchecked_ms and corrected(plan.unchecked_ms)
            plan.before = plan.before and (plan.before[0], corrected(plan.before[1]))
        self.removed = {name: corrected(at_ms) for name, at_ms in self.removed.items()}
        if wrong:
            self.revision += 1
        return bool(wrong)

    def hear(self, name: str, queues: list[str] | None, worker: str, now_ms: int, *, is_start: bool) -> bool:
        """Note that a worker of the release `name` lives. Returns whether the worker is a speaker of that
        release.
        """
        self.unstored_starts_ms = self.last_unstored_start_ms
        speakers = self.releases.setdefault(name, Release(queues)).speakers
        heard = [at_ms for each in self.releases.values() for at_ms in each.speakers.values()]
        if not is_start and now_ms - max(heard, default=0) > GONE_MS - 2 * BEAT_MS:  # the cluster was away
            for each in self.releases.values():
                each.speakers |= dict.fromkeys(each.speakers, now_ms - GONE_MS + 2 * BEAT_MS)
        if worker not in speakers and len(speakers) >= SPEAKERS:
            quietest = min(speakers, key=speakers.__getitem__)
            if not is_start and now_ms - speakers[quietest] < 2 * BEAT_MS:
                return False
            del speakers[quietest]
        if now_ms - speakers.get(worker, 0) >= BEAT_MS:
            speakers[worker] = now_ms
        for each in self.releases.values():
            each.speakers = {it: at_ms for it, at_ms in each.speakers.items() if now_ms - at_ms < GONE_MS}
        if (living := [it for it, each in self.releases.items() if each.speakers]) != self.living:
            self.living, self.revision = living, self.revision + 1
        for gone in [it for it, each in self.releases.items() if not each.speakers][:-RELEASES_MAX]:
            del self.releases[gone]
        return True

    def leave(self, name: str, worker: str, now_ms: int) -> None:
        """Note that a worker has stopped. Others of its release, who were no speakers, get time to take its
        place.
        """
        if name in self.releases and worker in (speakers := self.releases[name].speakers):
            speakers[worker] = now_ms - GONE_MS + (BEAT_MS if len(speakers) >= SPEAKERS else -BEAT_MS)

    def decide(self, release: str, served: Sequence[TaskInfo], now_ms: int) -> None:
        """Make the changes that are up to this release."""
        own = {first_name(task): task for task in served}
        for name, task in own.items():
            if name not in self.plans and (ticks := _ticks_of(task)) is not None:
                self.plans[name] = Plan(ticks, now_ms, unchecked_ms=now_ms)
                self.revision += 1
        for name, plan in list(self.plans.items()):
            plan.releases = [
                it for it in self.living if it in plan.releases or (it == release and name in own)
            ]
            if plan.releases[-1:] == [release]:
                self._change(plan, _ticks_of(own[name]), now_ms)
            elif not plan.releases and self.releases[release].serves(plan.ticks.queue):
                self._change(plan, None, now_ms)
            if not (plan.is_on or plan.releases) and now_ms - plan.changed_ms > MISSED_MS:
                del self.plans[name]
        wanted = set(self.wanted)
        self.removed = {
            it: at for it, at in self.removed.items() if it not in wanted and now_ms - at < MISSED_MS
        }

    def _change(self, plan: Plan, ticks: Ticks | None, now_ms: int) -> None:
        """Give a plan other ticks, or switch it off with None."""
        if ticks == (plan.ticks if plan.is_on else None):
            return
        self.revision += 1
        self.removed[plan.ticks.name] = now_ms  # unless it is still wanted
        plan.doubt(max(plan.since_ms, now_ms - BEAT_MS), now_ms)  # a run may be due and not sent yet
        plan.is_on = ticks is not None
        if ticks is not None and ticks != plan.ticks:
            before = plan.before
            plan.before = (plan.ticks, plan.unchecked_ms or now_ms)
            has_run = next_run(plan.ticks.when, plan.since_ms) <= now_ms  # in place of the earlier ticks
            plan.unchecked_ms = before[1] if before and before[0] == ticks and not has_run else now_ms
            plan.ticks = ticks
            plan.since_ms = now_ms

    def doubt(self, since_ms: int, now_ms: int) -> None:
        """Note that somebody may have removed any schedule since this time."""
        self.revision += 1
        for plan in self.plans.values():
            if plan.is_on:
                plan.doubt(max(plan.since_ms, since_ms), now_ms)

    def decided_by(self, release: str) -> dict[str, Plan]:
        """Return the plans that this release has to keep running."""
        return {it: plan for it, plan in self.plans.items() if plan.is_on and plan.releases[-1:] == [release]}

    def note_applied(self, release: str, at_ms: int) -> None:
        """Note that a release has declared this revision, and that its runs up to a time have jobs."""
        self.releases[release].applied, self.releases[release].applied_ms = self.revision, at_ms
        for plan in self.decided_by(release).values():
            plan.unchecked_ms = at_ms if at_ms - plan.changed_ms < SETTLE_MS else None


def first_name(task: TaskInfo) -> str:
    """Return the name that a task also has in the releases before its renaming."""
    return (*task.aliases, task.name)[0]


def _ticks_of(task: TaskInfo) -> Ticks | None:
    when = times_of(task)
    return None if when is None else Ticks(task.queue, task.name, when)
