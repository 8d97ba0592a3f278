"""Finds out from the workers' declarations whether those of a released SDK are running."""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Struct, json

from millpond._core.tasks.port import Port

DEPLOYS_KEY: Final = "deploys"
"""The key of `deploys.Deploys`."""
LEVEL_10_KEY: Final = "releases"
"""The key under which workers of feature level 10 declare."""
STORES_STARTS: Final = "s-"
"""Begins the name of a release whose workers ask the owners of jobs, and store the starts that need it."""
GONE_MS: Final = 120_000
"""After this time without a word, a worker counts as dead."""


class _Release(Struct):
    speakers: dict[str, int] = {}


class _Deploys(Struct):
    releases: dict[str, _Release] = {}


class _Level10(Struct):
    seen_ms: dict[str, int] = {}


class Running(NamedTuple):
    """Which kinds of workers an app has."""

    has_todays: bool
    has_released: bool


_decode_deploys: Final = json.Decoder(_Deploys).decode
_decode_level_10: Final = json.Decoder(_Level10).decode


async def running_workers(port: Port) -> Running:
    """Return which kinds of workers have been heard from lately."""
    deploys, level_10 = await port.get([DEPLOYS_KEY, LEVEL_10_KEY])
    since_ms = port.now_ms() - GONE_MS
    living = [
        name
        for name, release in _decode_deploys(deploys.value or b"{}").releases.items()
        if any(at_ms > since_ms for at_ms in release.speakers.values())
    ]
    todays = [name for name in living if name.startswith(STORES_STARTS)]
    has_level_10 = any(
        at_ms > since_ms for at_ms in _decode_level_10(level_10.value or b"{}").seen_ms.values()
    )
    return Running(has_todays=bool(todays), has_released=has_level_10 or len(todays) < len(living))
