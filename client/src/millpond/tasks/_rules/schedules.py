"""Schedules that programs make at run time. Each is a key, and a repeated tick that makes its jobs.

The key can be written on a condition, but a message cannot be scheduled on one. So each change of the times
gets a tick of its own, which counts once the key names its token. The tick is scheduled before the key is
written, and a tick that the key does not name removes itself when it comes. Callers that die or stall
therefore cannot stop a schedule, or bring one back.

`tasks._schedules` and `tasks.admin` change and list schedules. Workers handle the ticks through `attempts`.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Literal

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._jobs.backend_types import Outgoing, Put, Stored
from millpond._jobs.call import Options, TaskCall, TaskInfo, call_of, encode, is_id
from millpond._jobs.control_messages import schedule_tick
from millpond._jobs.sizes import VALUE_BYTES_CEILING, VALUE_BYTES_MAX
from millpond._jobs.status import FAILED_MS, time_of
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.port import ROUNDS_MAX, Port, Repeated, too_many_conflicts, update
from millpond.tasks._rules.ticks import enqueue_run, next_run
from millpond.wire.as_dict import AsDict
from millpond.wire.clocks import is_ahead
from millpond.wire.companions import Priority
from millpond.wire.errors import Forbidden, InvalidArguments, InvalidConfig, InvalidRequest

ID_CHARACTERS_MAX: Final = 150
LIST_MAX: Final = 10_000
INDEX_KEYS: Final = 256
"""How many keys list the ids. Together they take over a million of the longest ASCII ids."""
LATE_MS: Final = 10_000
"""How long a broker may take to send a run, by the clock of a caller."""
CALLER_MS: Final = 60_000
"""How long a tick waits for its caller to write the key that names it."""


class Schedule(Struct, frozen=True, omit_defaults=True):
    """What is stored about a schedule."""

    call: TaskCall
    when: Repeated
    skips_overlap: bool = False
    is_paused: bool = False
    token: str = ""
    """Names the schedule's current tick, and its entry in the index."""
    active_ms: int = 0
    """When the schedule was made or resumed."""
    changed_ms: int = 0
    """When the schedule got its current tick. Up to then, the runs of earlier ticks count."""
    queue: str | None = None
    priority: Priority | None = None
    """This and `queue` are set if the caller has chosen others than the task's."""
    allows_overlap: bool = False

    def inherits(self, due_ms: int) -> bool:
        """Whether the run of an earlier tick counts: it was due before the change, or the new times have it
        too.
        """
        is_planned = due_ms <= self.changed_ms or next_run(self.when, due_ms - 1) == due_ms
        return is_planned and self.active_ms < due_ms

    def runs_at(self, due_ms: int, *, is_own_tick: bool) -> bool:
        """Whether a tick that was due at this time makes a job."""
        if self.is_paused:
            return False
        return is_own_tick or self.inherits(due_ms)

    def has_run_near(self, now_ms: int) -> bool:
        """Whether a run may be due, and its tick not sent yet."""
        return not self.is_paused and next_run(self.when, now_ms - LATE_MS) < now_ms + LATE_MS

    def call_for(self, task: TaskInfo | None) -> TaskCall:
        """Return the call with the options that its task has now, such as a rate that a deploy has added."""
        call = self.call
        if task is None:
            return call
        try:
            options = Options(queue=self.queue, priority=self.priority)
            made = call_of(
                task, bytes(call.arguments), options, call.id, call.enqueued_ms, bytes_max=VALUE_BYTES_CEILING
            )
        except InvalidArguments:  # the job will report that
            return call
        return replace(
            made, expires_ms=call.expires_ms, notes=call.notes, is_strict=call.is_strict, shape=call.shape
        )

    @property
    def ticks(self) -> object:
        """All that the schedule's tick depends on. A change of anything else needs no new tick."""
        return self.when, self.is_paused, self.call.queue, self.call.priority, self.call.fair


class _TickArguments(Struct, frozen=True):
    schedule: str
    token: str
    version: int
    """The version of the key on which the caller's write depends."""
    made_ms: int


@dataclass(frozen=True, kw_only=True)
class ScheduleInfo(AsDict):
    """A dynamic schedule, created at runtime with `Schedules.set`."""

    id: str
    task: str
    queue: str
    arguments: Any
    """The arguments of each run, as JSON values by parameter name."""
    cron: str | None
    """The cron expression, or `None` if the schedule uses `every`."""
    every: float | None
    """Seconds between runs, or `None` if the schedule uses `cron`."""
    timezone: str
    overlap: Literal["wait", "allow", "skip"]
    """Whether a run waits, starts or is skipped while another is in progress."""
    is_paused: bool
    next_at: datetime | None
    """The time of the next run, or `None` while the schedule is paused."""


decode_schedule: Final[Callable[[bytes], Schedule | None]] = json.Decoder(Schedule | None).decode
_decode_tick: Final = json.Decoder(_TickArguments).decode
_decode_index: Final = json.Decoder(dict[str, str]).decode


async def set_schedule(port: Port, name: str, new: Schedule) -> ScheduleInfo:
    """Make or replace a schedule. A paused one stays paused. Raises InvalidConfig and InvalidRequest."""
    next_run(new.when, port.now_ms())  # no broker checks the times of a paused one

    def in_place_of(old: Schedule | None) -> Schedule:
        return replace(new, is_paused=old is not None and old.is_paused)

    old = await _change(port, name, in_place_of)
    return _info_of(name, in_place_of(old), port.now_ms())


async def pause_schedule(port: Port, name: str, *, is_paused: bool) -> bool:
    """Pause or resume a schedule. Returns whether it exists."""
    return await _change(port, name, lambda old: old and replace(old, is_paused=is_paused)) is not None


async def remove_schedule(port: Port, name: str) -> bool:
    """Remove a schedule. Returns whether it existed."""
    return await _change(port, name, lambda _: None) is not None


async def find_schedules(port: Port, names: list[str]) -> list[ScheduleInfo]:
    """Describe those of these schedules that exist."""
    stored = await port.get([_key_of(name) for name in names])
    schedules = zip(names, map(_schedule_in, stored), strict=True)
    return [_info_of(name, schedule, port.now_ms()) for name, schedule in schedules if schedule is not None]


async def list_schedules(port: Port, *, prefix: str, after: str | None, limit: int) -> list[ScheduleInfo]:
    """Describe schedules, in the order of their ids. Raises InvalidConfig."""
    if type(limit) is not int or not 1 <= limit <= LIST_MAX:
        raise InvalidConfig(key="limit", reason=f"must be from 1 to {LIST_MAX}, not {limit!r}")
    index = await port.get([f"schedules:{number}" for number in range(INDEX_KEYS)])
    listed = (name for value, _ in index for name in _decode_index(value or b"{}").values())
    names = sorted({name for name in listed if name.startswith(prefix) and name > (after or "")})
    infos: list[ScheduleInfo] = []
    while names and (room := limit - len(infos)):
        infos += await find_schedules(port, names[:room])
        del names[:room]
    return infos


async def run_schedule(
    jobs: Jobs, call: TaskCall, due_ms: int, find: Callable[[str], TaskInfo | None]
) -> bool:
    """Handle a tick that was due at this time. Returns False if the tick has to come again. `find` returns
    the worker's task of a name.
    """
    port = jobs.port
    tick = _decode_tick(call.arguments)
    key = _key_of(tick.schedule)
    (stored,) = await port.get([key])
    if stored.version == tick.version:  # the caller that has scheduled this tick has not written the key yet
        if port.now_ms() - tick.made_ms < CALLER_MS and not is_ahead(tick.made_ms, port.now_ms()):
            return False
        # Give the key a new version, so that the write of that caller fails if it still comes.
        (stored,) = await port.put([_put_of(key, _schedule_in(stored), stored.version)])

    schedule = _schedule_in(stored)
    is_named = schedule is not None and schedule.token == tick.token
    if schedule is not None and schedule.runs_at(due_ms, is_own_tick=is_named):
        job = schedule.call_for(find(schedule.call.task))
        if schedule.skips_overlap and not job.is_unique:
            job = replace(job, key=hashlib.blake2b(key.encode(), digest_size=16).hexdigest(), is_unique=True)
        await enqueue_run(jobs, job, f"schedule-{tick.schedule}", due_ms, waits=not schedule.allows_overlap)
    if not is_named:
        await _drop(port, tick.schedule, call.queue, tick.token)
    return True


async def _change(
    port: Port, name: str, change: Callable[[Schedule | None], Schedule | None]
) -> Schedule | None:
    """Change a schedule, and return what it was before."""
    key = _key_of(name)
    (stored,) = await port.get([key])
    for _ in range(ROUNDS_MAX):
        old = _schedule_in(stored)
        new = change(old)
        if new is None and old is None:
            return None
        if new is not None:
            new = await _prepared(port, name, old, new, stored.version)
        write = _put_of(key, new, stored.version)
        (stored,) = await port.put([write])
        await _drop_unnamed_ticks(port, name, _schedule_in(stored), (old, new))
        if stored.value == write.value:
            return old
    raise too_many_conflicts()


async def _drop_unnamed_ticks(
    port: Port, name: str, current: Schedule | None, versions: tuple[Schedule | None, ...]
) -> None:
    """Remove the ticks of these versions of a schedule, except the tick that its key names now."""
    goes_on = current is not None and not current.is_paused
    now_ms = port.now_ms()
    for version in versions:
        if version is None:
            continue
        if goes_on and version.has_run_near(now_ms):
            continue  # that run must not get lost. The tick removes itself when it comes
        if current is None or current.token != version.token:
            await _drop(port, name, version.call.queue, version.token)


async def _prepared(port: Port, name: str, old: Schedule | None, new: Schedule, version: int) -> Schedule:
    """Schedule the tick of a new version of a schedule, and list it in the index. Returns the version to
    store.
    """
    if old is not None and old.ticks == new.ticks:
        new = replace(new, token=old.token, active_ms=old.active_ms, changed_ms=old.changed_ms)
        with suppress(Forbidden):  # it exists, and is another principal's
            await _repeat(port, name, new, -1)  # in case it was cancelled by hand
        return new
    new = replace(new, token=port.new_id())
    await _repeat(port, name, new, version)

    def added(value: bytes | None) -> bytes:
        if len(value or b"") > VALUE_BYTES_MAX and old is None:
            raise InvalidRequest(reason="the app has too many schedules; remove some")
        return encode(_decode_index(value or b"{}") | {new.token: name})

    await update(port, _index_key(name), added)
    now_ms = port.now_ms()
    active_ms = now_ms
    if old is not None and not old.is_paused:
        active_ms = old.active_ms
    return replace(new, active_ms=active_ms, changed_ms=now_ms)


async def _repeat(port: Port, name: str, schedule: Schedule, version: int) -> None:
    """Schedule the tick of a schedule that is not paused. `version`: as in `_TickArguments`, or
    -1 for none.
    """
    if not schedule.is_paused:
        token = schedule.token
        tick = schedule_tick(token, schedule.call, _TickArguments(name, token, version, port.now_ms()))
        await port.repeat(
            Outgoing(tick.lane, f"schedule-{token}", encode(tick), tick.priority), schedule.when
        )


async def _drop(port: Port, name: str, queue: str, token: str) -> None:
    """Remove a tick that will never count again."""

    def without(value: bytes | None) -> bytes | None:
        entries = _decode_index(value or b"{}")
        if entries.pop(token, None) is None:
            return None
        return encode(entries)

    await update(port, _index_key(name), without)
    with suppress(Forbidden):  # the tick of another principal continues, and makes no jobs
        await port.unschedule(queue, f"schedule-{token}")


def _key_of(name: str) -> str:
    if not is_id(name) or len(name) > ID_CHARACTERS_MAX:
        raise InvalidConfig(
            key="id", reason=f"must be 1 to {ID_CHARACTERS_MAX} printable characters, not {name!r}"
        )
    return f"schedule:{name}"


def _index_key(name: str) -> str:
    return f"schedules:{zlib.crc32(name.encode()) % INDEX_KEYS}"


def _schedule_in(stored: Stored) -> Schedule | None:
    return decode_schedule(stored.value or b"null")


def _put_of(key: str, schedule: Schedule | None, version: int) -> Put:
    """Return the write of a schedule. A removed one stays as null for a while, so that its key keeps a
    version.
    """
    ttl_ms = FAILED_MS if schedule is None else None
    return Put(key, encode(schedule), version, ttl_ms)


def _info_of(name: str, schedule: Schedule, now_ms: int) -> ScheduleInfo:
    next_at = None
    if not schedule.is_paused:
        next_at = time_of(next_run(schedule.when, now_ms))
    return ScheduleInfo(
        id=name,
        task=schedule.call.task,
        queue=schedule.call.queue,
        arguments=json.decode(schedule.call.arguments),
        overlap="skip" if schedule.skips_overlap else "allow" if schedule.allows_overlap else "wait",
        is_paused=schedule.is_paused,
        next_at=next_at,
        **schedule.when._asdict(),
    )
