"""Decides which release of a program declares its tasks and schedules, while several run side by side.

Releases are ordered by when a worker first ran them. The newest one that still has a worker leads. So an old
worker that restarts during a deploy changes nothing, and after a rollback the old release leads again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._core.tasks.call import Options, TaskInfo, call_of, encode
from millpond._core.tasks.port import ROUNDS_MAX, Outgoing, Port, Put, Repeated, too_many_conflicts
from millpond.wire.errors import UnknownTask

BEAT_MS: Final = 20_000
"""How often a worker says that its release still runs."""
GONE_MS: Final = 120_000
"""After this time without a worker, a release no longer leads."""
AGAIN_MS: Final = 300_000
"""How often the leader declares again, in case a worker died half-way or an earlier leader was late."""
REMOVED_MS: Final = 86_400_000
"""How long a schedule that has left the code is removed again at each declaration."""
RELEASES_MAX: Final = 50

_RELEASES: Final = "releases"
_TASKS: Final = "tasks"


class _Releases(Struct):
    seen_ms: dict[str, int] = {}
    """When each release last had a worker, the oldest release first."""
    leader: str = ""
    declared_ms: int = 0
    schedules: dict[str, int] = {}
    """By `queue/id`: when each schedule was last declared, or found to have left the code."""
    current: list[str] = []
    """The schedules of the leader."""


_decode_releases: Final = json.Decoder(_Releases).decode
_decode_tasks: Final = json.Decoder(list[TaskInfo]).decode


async def declare(port: Port, release: str, tasks: Sequence[TaskInfo], *, is_start: bool) -> None:
    """Note that a release runs. If it leads, declare its tasks and schedules, and remove other schedules."""
    periodic = {f"{task.queue}/periodic-{task.name}": task for task in tasks if task.cron or task.every}
    (stored,) = await port.get([_RELEASES])
    for _ in range(ROUNDS_MAX):
        known, now_ms = _Releases() if stored.value is None else _decode_releases(stored.value), port.now_ms()
        if not is_start and now_ms - known.seen_ms.get(release, 0) < BEAT_MS:
            return
        known.seen_ms = dict(list((known.seen_ms | {release: now_ms}).items())[-RELEASES_MAX:])
        leads = [each for each, seen_ms in known.seen_ms.items() if now_ms - seen_ms < GONE_MS][-1] == release
        declares = leads and (is_start or known.leader != release or now_ms - known.declared_ms >= AGAIN_MS)
        if declares:
            recent = {name: at_ms for name, at_ms in known.schedules.items() if now_ms - at_ms < REMOVED_MS}
            known.schedules = recent | dict.fromkeys((*known.current, *periodic), now_ms)
            known.leader, known.declared_ms, known.current = release, now_ms, list(periodic)
        write = Put(_RELEASES, encode(known), stored.version)
        (stored,) = await port.put([write])
        if stored.value == write.value:
            if declares:
                await _apply(port, tasks, periodic, [it for it in known.schedules if it not in periodic])
            return
    raise too_many_conflicts()


async def _apply(
    port: Port, tasks: Sequence[TaskInfo], periodic: dict[str, TaskInfo], removed: list[str]
) -> None:
    (stored,) = await port.get([_TASKS])
    if stored.value != (value := encode(tasks)):
        await port.put([Put(_TASKS, value, None)])
    await port.together([repeat(port, task) for task in periodic.values()])
    await port.together([port.unschedule(*name.split("/", 1)) for name in removed])


async def repeat(port: Port, task: TaskInfo) -> None:
    """Schedule the ticks of a periodic task."""
    key = f"periodic-{task.name}"
    unique = task.unique or ("" if task.overlap == "allow" else "periodic")
    call = call_of(replace(task, unique=unique or None), b"{}", Options(), key, 0)
    message = Outgoing(task.queue, key, encode(replace(call, kind="tick")), task.priority)
    await port.repeat(message, Repeated(task.cron, task.every, task.timezone))


async def declared_tasks(port: Port) -> list[TaskInfo]:
    """Return the tasks of the leading release. There are none before the first worker."""
    (stored,) = await port.get([_TASKS])
    return [] if stored.value is None else _decode_tasks(stored.value)


def task_named(tasks: Sequence[TaskInfo], name: str) -> TaskInfo:
    """Find a task by its name, an alias, or the last part of its name. Raises UnknownTask."""
    found = [task for task in tasks if name in (task.name, *task.aliases)]
    found = found or [task for task in tasks if task.name.rpartition(".")[2] == name]
    if len(found) != 1:
        raise UnknownTask(task=name)
    return found[0]
