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
from typing import Final, NamedTuple

from msgspec import Struct

from millpond._jobs.call import TaskInfo
from millpond.tasks._rules.port import Repeated
from millpond.tasks._rules.ticks import MISSED_MS, key_of_ticks, next_run, times_of
from millpond.wire.clocks import is_ahead

DEPLOYS_KEY: Final = "deploys"
"""The key of `Deploys`."""
GONE_MS: Final = 120_000
"""After this time without a word, a worker counts as dead."""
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


class FormerTicks(NamedTuple):
    """The ticks that a task has had, and up to when their runs have jobs. It is stored as an array."""

    ticks: Ticks
    checked_ms: int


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
    before: FormerTicks | None = None
    """The previous ticks. If they come back, as in a rollback, their missed runs are made up."""

    def doubt(self, since_ms: int, now_ms: int) -> None:
        """Note that the runs after `since_ms` have to be checked."""
        self.unchecked_ms = min(self.unchecked_ms or since_ms, since_ms)
        self.changed_ms = now_ms

    def is_decided_by(self, release: str) -> bool:
        """Whether this is the newest living release that serves the task."""
        return self.releases[-1:] == [release]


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
            if plan.unchecked_ms:
                plan.unchecked_ms = corrected(plan.unchecked_ms)
            if plan.before is not None:
                plan.before = FormerTicks(plan.before.ticks, corrected(plan.before.checked_ms))
        self.removed = {name: corrected(at_ms) for name, at_ms in self.removed.items()}
        if wrong:
            self.revision += 1
        return bool(wrong)

    def hear(self, name: str, queues: list[str] | None, worker: str, now_ms: int, *, is_start: bool) -> bool:
        """Note that a worker of the release `name` lives. Returns whether the worker is a speaker of that
        release.
        """
        speakers = self.releases.setdefault(name, Release(queues)).speakers
        if not is_start:
            self._excuse_outage(now_ms)
        if worker not in speakers and len(speakers) >= SPEAKERS:
            quietest = min(speakers, key=speakers.__getitem__)
            if not is_start and now_ms - speakers[quietest] < 2 * BEAT_MS:
                return False
            del speakers[quietest]
        if now_ms - speakers.get(worker, 0) >= BEAT_MS:
            speakers[worker] = now_ms
        self._forget_silent(now_ms)
        return True

    def _excuse_outage(self, now_ms: int) -> None:
        """If no worker at all was heard for long, the cluster was away. Give each speaker two more
        heartbeats.
        """
        heard = [at_ms for release in self.releases.values() for at_ms in release.speakers.values()]
        excused_ms = now_ms - GONE_MS + 2 * BEAT_MS
        if max(heard, default=0) < excused_ms:
            for release in self.releases.values():
                release.speakers |= dict.fromkeys(release.speakers, excused_ms)

    def _forget_silent(self, now_ms: int) -> None:
        """Drop the speakers that count as dead, and the oldest releases without a speaker."""
        for release in self.releases.values():
            release.speakers = {
                worker: at_ms for worker, at_ms in release.speakers.items() if now_ms - at_ms < GONE_MS
            }
        living = [name for name, release in self.releases.items() if release.speakers]
        if living != self.living:
            self.living = living
            self.revision += 1
        gone = [name for name, release in self.releases.items() if not release.speakers]
        for name in gone[:-RELEASES_MAX]:
            del self.releases[name]

    def leave(self, name: str, worker: str, now_ms: int) -> None:
        """Note that a worker has stopped. Others of its release, who were no speakers, get time to take its
        place.
        """
        if name not in self.releases:
            return
        speakers = self.releases[name].speakers
        if worker not in speakers:
            return
        may_have_others = len(speakers) >= SPEAKERS
        if may_have_others:
            speakers[worker] = now_ms - GONE_MS + BEAT_MS  # it counts as alive for one more heartbeat
        else:
            speakers[worker] = now_ms - GONE_MS - BEAT_MS  # it counts as dead at once

    def decide(self, release: str, served: Sequence[TaskInfo], now_ms: int) -> None:
        """Make the changes that are up to this release."""
        own = {first_name(task): task for task in served}
        for name, task in own.items():
            if name not in self.plans and (ticks := _ticks_of(task)) is not None:
                self.plans[name] = Plan(ticks, now_ms, unchecked_ms=now_ms)
                self.revision += 1
        for name, plan in list(self.plans.items()):
            serving = set(plan.releases)
            if name in own:
                serving.add(release)
            plan.releases = [living for living in self.living if living in serving]
            if plan.is_decided_by(release):
                self._change(plan, _ticks_of(own[name]), now_ms)
            elif not plan.releases and self.releases[release].serves(plan.ticks.queue):
                self._change(plan, None, now_ms)
            is_needed = plan.is_on or plan.releases
            if not is_needed and now_ms - plan.changed_ms > MISSED_MS:
                del self.plans[name]
        wanted = set(self.wanted)
        self.removed = {
            name: at_ms
            for name, at_ms in self.removed.items()
            if name not in wanted and now_ms - at_ms < MISSED_MS
        }

    def _change(self, plan: Plan, ticks: Ticks | None, now_ms: int) -> None:
        """Give a plan other ticks, or switch it off with None."""
        current = plan.ticks if plan.is_on else None
        if ticks == current:
            return
        self.revision += 1
        self.removed[plan.ticks.name] = now_ms  # unless it is still wanted
        plan.doubt(max(plan.since_ms, now_ms - BEAT_MS), now_ms)  # a run may be due and not sent yet
        plan.is_on = ticks is not None
        if ticks is None or ticks == plan.ticks:
            return

        former = plan.before
        plan.before = FormerTicks(plan.ticks, plan.unchecked_ms or now_ms)
        has_run = next_run(plan.ticks.when, plan.since_ms) <= now_ms
        plan.unchecked_ms = now_ms
        # If the former ticks come back before their replacement has had a run, they resume where they were.
        if former is not None and not has_run:
            former_ticks, checked_ms = former
            if former_ticks == ticks:
                plan.unchecked_ms = checked_ms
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
        return {name: plan for name, plan in self.plans.items() if plan.is_on and plan.is_decided_by(release)}

    def note_applied(self, release: str, at_ms: int) -> None:
        """Note that a release has declared this revision, and that its runs up to a time have jobs."""
        self.releases[release].applied = self.revision
        self.releases[release].applied_ms = at_ms
        for plan in self.decided_by(release).values():
            if at_ms - plan.changed_ms < SETTLE_MS:
                plan.unchecked_ms = at_ms
            else:
                plan.unchecked_ms = None


def first_name(task: TaskInfo) -> str:
    """Return the name that a task also has in the releases before its renaming."""
    return (*task.aliases, task.name)[0]


def _ticks_of(task: TaskInfo) -> Ticks | None:
    when = times_of(task)
    return None if when is None else Ticks(task.queue, task.name, when)
