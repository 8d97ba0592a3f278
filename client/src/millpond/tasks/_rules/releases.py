"""How a worker declares its tasks and schedules, while other releases of the program run beside it.

`deploys` decides; this module reads and writes the keys, and schedules the ticks. It also keeps the list of
tasks that callers without the program's code read. `tasks.worker` runs a `Declarer`, and `tasks.admin` reads
the list.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct, json, structs

from millpond._jobs.backend_types import Put, Stored
from millpond._jobs.call import TaskCall, encode, lane_of
from millpond._jobs.ids import GRACEFUL
from millpond._jobs.owner.commands import Declare
from millpond.tasks._rules.declared import TASKS_KEY
from millpond.tasks._rules.deploys import (
    BEAT_MS,
    DEPLOYS_KEY,
    GONE_MS,
    Deploys,
    first_name,
)
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import ask_all
from millpond.tasks._rules.port import ROUNDS_MAX, Port, too_many_conflicts, update
from millpond.tasks._rules.schemas import Declaration, too_large_schemas, with_earlier_schemas
from millpond.tasks._rules.ticks import MISSED_MS, key_of_ticks, make_up, repeat
from millpond.wire.errors import Forbidden, MillpondError, UnknownTask

DECLARE_INTERVAL_MS: Final = 5000
"""How often a worker calls `declare`."""
AGAIN_MS: Final = 300_000
"""How often a release declares although nothing has changed, in case a schedule was cancelled by hand."""
NAMED_MAX: Final = 10
"""How many tasks a warning names."""

LEVEL_10_KEY: Final = "releases"
"""The key under which workers of feature level 10 have declared."""


class _Earlier(Struct):
    """What workers of feature level 10 have stored. `current` has the schedules of their last release."""

    declared_ms: int = 0
    current: list[str] = []


_decode_deploys: Final = json.Decoder(Deploys).decode
_decode_earlier: Final = json.Decoder(_Earlier).decode
_decode_tasks: Final = json.Decoder(list[Declaration]).decode


class Declarer:
    """Declares the tasks of one worker. `code` is a digest of its program.

    `warn` is told of each schedule that is removed, of schemas that the list of tasks has no room for, and
    of owners that have not taken a declaration.
    """

    def __init__(
        self,
        port: Port,
        code: str,
        tasks: Sequence[Declaration],
        queues: Sequence[str] | None,
        warn: Callable[[str], None],
        *,
        on_skip: Callable[[TaskCall], object] = bool,
    ) -> None:
        self._port = port
        self._on_skip = on_skip
        self._queues = None if queues is None else sorted(queues)
        self._code = code
        self._release = ""
        self._worker = port.new_id()
        self._tasks = tasks
        self._served = [task for task in tasks if queues is None or task.queue in queues]
        self._tick_keys = {key_of_ticks(name) for task in self._served for name in (task.name, *task.aliases)}
        """The ids that the ticks of the served tasks have, or had under earlier names."""
        self._warn = warn
        self._has_declared = False
        self._tells_owners = False
        """Whether this worker has seen a task with `graceful_cancel` in any release."""
        self._unchecked: set[str] = set()
        """The tasks whose lack of a schema this worker has warned of."""
        self.held_back = {name for it in self._served if it.has_lock for name in (it.name, *it.aliases)}
        """The names of the tasks whose lock another release may have in another lane (rule J22). The set only
        shrinks, because a release that starts later holds back its own jobs.
        """

    async def declare(self) -> None:
        """Say that this worker lives, and bring the schedules that its release decides up to date."""
        port = self._port
        is_start = not self._has_declared
        stored, by_earlier = await port.get([DEPLOYS_KEY, LEVEL_10_KEY])
        earlier = _decode_earlier(by_earlier.value or b"{}")
        if not self._release:
            wanted = _decode_deploys(stored.value or b"{}").wanted
            self._name_release([*wanted, *earlier.current])
        name = self._release
        if is_start:  # others read this worker's tasks as soon as they see its release
            await self._store_own_tasks()

        def decide(value: bytes | None) -> bytes | None:
            known = _decode_deploys(value or b"{}")
            now_ms = port.now_ms()
            was_corrected = known.correct_times(now_ms)
            is_speaker = known.hear(name, self._queues, self._worker, now_ms, is_start=is_start)
            if not is_speaker:
                return encode(known) if was_corrected else None
            known.decide(name, self._served, now_ms)
            self._follow_earlier(known, earlier, now_ms)
            return encode(known)

        known = _decode_deploys(await update(port, DEPLOYS_KEY, decide, stored) or b"{}")
        if self.held_back:
            self.held_back &= await self._split_locks(known)
        release = known.releases[name]
        is_checking = any(plan.unchecked_ms for plan in known.decided_by(name).values())
        interval_ms = BEAT_MS if is_checking else AGAIN_MS
        is_due = port.now_ms() - release.applied_ms >= interval_ms
        has_news = is_start or release.applied != known.revision
        is_outdated = has_news or is_due
        if is_outdated and self._worker in release.speakers:
            await self._publish_tasks()
            await self._apply(known)
        self._has_declared = True

    async def _split_locks(self, known: Deploys) -> set[str]:
        """Return the names of the served tasks whose lock a living release has in another lane."""
        gone_ms = self._port.now_ms() - GONE_MS
        living = {
            name: it for name, it in known.releases.items() if max(it.speakers.values(), default=0) > gone_ms
        }
        lists = await self._port.get([f"{TASKS_KEY}:{name}" for name in living])
        own = {name: task for task in self._served for name in (task.name, *task.aliases)}
        split: set[str] = set()
        for release, stored in zip(living.values(), lists, strict=True):
            for other in _tasks_in(stored):
                task = next((own[name] for name in (other.name, *other.aliases) if name in own), other)
                has_lock = other.has_lock and release.serves(other.queue)
                if has_lock and lane_of(other) != lane_of(task):
                    split.update((task.name, *task.aliases))
        return split

    def _name_release(self, schedules: list[str]) -> None:
        """Choose the name of this worker's release, from its code and its queues. Queues without tasks or
        schedules do not count, since each host may have one of its own.
        """
        if self._queues is None:
            self._release = self._code
            return
        used = {task.queue for task in self._tasks} | {name.partition("/")[0] for name in schedules}
        self._queues = [queue for queue in self._queues if queue in used]
        self._release = f"{self._code}:{','.join(self._queues)}"

    async def leave(self) -> None:
        """Say that this worker stops, so that the others need not wait for its silence."""

        def without_this(value: bytes | None) -> bytes:
            known = _decode_deploys(value or b"{}")
            known.leave(self._release, self._worker, self._port.now_ms())
            return encode(known)

        await update(self._port, DEPLOYS_KEY, without_this)

    def _follow_earlier(self, known: Deploys, earlier: _Earlier, now_ms: int) -> None:
        """Make up the runs since workers of feature level 10 have ended, and remove their other schedules."""
        if earlier.declared_ms > known.earlier_ms:
            known.earlier_ms = earlier.declared_ms
            known.doubt(earlier.declared_ms - BEAT_MS, now_ms)
        for name in sorted(set(earlier.current) - set(known.wanted)):
            queue, key = name.split("/", 1)
            is_ours_to_remove = key in self._tick_keys or known.releases[self._release].serves(queue)
            if is_ours_to_remove and known.removed.get(name, 0) < earlier.declared_ms:
                known.removed[name] = max(now_ms, earlier.declared_ms)
                known.revision += 1

    async def _apply(self, known: Deploys) -> None:
        """Make the scheduled ticks match the plans, make up missed runs, and note that this release has done
        so.
        """
        port = self._port
        plans = known.decided_by(self._release)
        began_ms = self._port.now_ms()
        periodic = [task for task in self._served if first_name(task) in plans]
        await port.together([repeat(port, task) for task in periodic])
        await port.together([self._remove(known, *name.split("/", 1)) for name in known.removed])
        jobs = Jobs(port, is_worker=True, on_skip=self._on_skip)
        now_ms = port.now_ms()
        unchecked = [(task, plans[first_name(task)].unchecked_ms) for task in periodic]
        await port.together(
            [make_up(jobs, task, since_ms, now_ms) for task, since_ms in unchecked if since_ms]
        )

        def note(value: bytes | None) -> bytes:
            latest = _decode_deploys(value or b"{}")
            if latest.revision == known.revision:
                latest.note_applied(self._release, now_ms)
            elif _ticks_in(latest) != _ticks_in(known):  # this worker may have undone a later change
                latest.doubt(began_ms, port.now_ms())
            return encode(latest)

        await update(port, DEPLOYS_KEY, note)

    async def _remove(self, known: Deploys, queue: str, key: str) -> None:
        """Cancel a repeated message that is no longer wanted, if this worker answers for it."""
        has_moved = key in self._tick_keys
        if not (has_moved or known.releases[self._release].serves(queue)):
            return
        if has_moved:
            why = "the newest release has changed the task"
        else:
            why = "no worker has the task any more"
        try:
            if await self._port.unschedule(queue, key):
                self._warn(f"the schedule {key} of queue {queue} was removed, because {why}")
        except Forbidden as error:
            self._warn(f"the schedule {key} of queue {queue} cannot be removed, although {why}: {error}")

    async def _store_own_tasks(self) -> None:
        await self._port.put(
            [Put(f"{TASKS_KEY}:{self._release}", self._encode_list(self._tasks), None, MISSED_MS)]
        )

    def _encode_list(self, tasks: Sequence[Declaration]) -> bytes:
        """Encode a list of tasks, without the schemas that would make it too large."""
        names = too_large_schemas(tasks)
        if new := sorted(names - self._unchecked):
            self._unchecked |= names
            which = ", ".join(new[:NAMED_MAX])
            if len(new) > NAMED_MAX:
                which += ", …"
            self._warn(f"the list of tasks is too large for all schemas; only workers check types of {which}")
        listed = list(tasks)
        for at, task in enumerate(listed):
            if task.name in names:
                listed[at] = structs.replace(task, schemas=())
        return encode(listed)

    async def _publish_tasks(self) -> None:
        """List the tasks of all living releases.

        The list is read before the releases, and written on the condition that it is unchanged. So if a
        release starts in between and lists its own tasks, this worker's write fails instead of removing them.
        For that to hold, a worker that starts writes the list even if it stays the same.
        """
        port = self._port
        if self._has_declared:
            await self._store_own_tasks()
        for _ in range(ROUNDS_MAX):
            (listed,) = await port.get([TASKS_KEY])
            (deploys,) = await port.get([DEPLOYS_KEY])
            known = _decode_deploys(deploys.value or b"{}")
            lists = await port.get([f"{TASKS_KEY}:{name}" for name in known.living])
            tasks = _united_tasks(known, listed, lists)
            value = self._encode_list(tasks)
            self._tells_owners |= any(task.is_graceful for task in (*tasks, *_tasks_in(listed)))
            if value != listed.value or not self._has_declared:
                (listed,) = await port.put([Put(TASKS_KEY, value, listed.version)])
            if value == listed.value:
                await self._tell_owners(tasks)
                return
        raise too_many_conflicts()

    async def _tell_owners(self, tasks: Sequence[Declaration]) -> None:
        """Name the tasks with `graceful_cancel` to the owners of jobs (rule J13)."""
        if not self._tells_owners:
            return
        names = tuple(name for task in tasks if task.is_graceful for name in (task.name, *task.aliases))
        try:
            await ask_all(self._port, [Declare(owner, names) for owner in await self._port.owners()])
        except MillpondError as error:  # this release declares again anyway
            self._warn(f"graceful_cancel may not cover the jobs that have begun without it yet: {error}")


def _tasks_in(stored: Stored) -> list[Declaration]:
    return _decode_tasks(stored.value or b"[]")


def _united_tasks(known: Deploys, listed: Stored, lists: Sequence[Stored]) -> list[Declaration]:
    """Return each task as the newest living release has it, with the schemas of all. `listed` is the current
    list, and `lists` has the tasks of each living release.

    Tasks of queues without a worker stay listed.
    """
    living = [known.releases[name] for name in known.living]
    tasks = {
        task.name: task
        for task in _tasks_in(listed)
        if not any(release.serves(task.queue) for release in living)
    }
    newest: dict[str, Declaration] = {}
    for stored in lists:
        for task in _tasks_in(stored):
            newest[task.name] = with_earlier_schemas(task, newest.get(task.name))
    tasks |= newest
    former_names = {alias for task in tasks.values() for alias in task.aliases}
    return [task for task in tasks.values() if task.name not in former_names]


def _ticks_in(known: Deploys) -> list[object]:
    return [plan.ticks for plan in known.plans.values() if plan.is_on]


def is_declaration_key(key: str) -> bool:
    """Whether a key of an app's state has only what running workers declare again."""
    return key in (DEPLOYS_KEY, LEVEL_10_KEY, TASKS_KEY) or key.startswith((f"{TASKS_KEY}:", GRACEFUL))


async def declare_alone(port: Port, tasks: Sequence[Declaration]) -> None:
    """Declare tasks and schedules where there is only one release, as in a test."""
    await port.put([Put(TASKS_KEY, encode(tasks), None)])
    await port.together([repeat(port, task) for task in tasks])


async def declarations(port: Port) -> list[Declaration]:
    """Return the same tasks as `declared_tasks`, with all that workers have declared about them."""
    (stored,) = await port.get([TASKS_KEY])
    return _tasks_in(stored)


async def declared_task(port: Port, name: str) -> Declaration:
    """Find a task by its name, an alias, or the last part of its name. Raises UnknownTask."""
    tasks = await declarations(port)
    matching = [task for task in tasks if name in (task.name, *task.aliases)]
    matching = matching or [task for task in tasks if task.name.rpartition(".")[2] == name]
    if len(matching) != 1:
        raise UnknownTask(task=name)
    return matching[0]
