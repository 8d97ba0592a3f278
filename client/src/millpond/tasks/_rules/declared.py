"""Reads the list of tasks that workers publish in `releases`."""

from __future__ import annotations

from typing import Final

from msgspec import json

from millpond._jobs.call import TaskInfo
from millpond.tasks._rules.port import Port

TASKS_KEY: Final = "tasks"

_decode_infos: Final = json.Decoder(list[TaskInfo]).decode


async def declared_tasks(port: Port) -> list[TaskInfo]:
    """Return the tasks that workers have declared. There are none before the first worker."""
    (stored,) = await port.get([TASKS_KEY])
    if stored.value is None:
        return []
    return _decode_infos(stored.value)
