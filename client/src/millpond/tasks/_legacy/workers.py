"""Finds out from the workers' declarations whether workers of a legacy SDK are running.

`releases` writes those declarations. This module decodes only the fields that it needs, because `deploys`
imports it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Struct, json

from millpond.tasks._rules.port import Port

DEPLOYS_KEY: Final = "deploys"
"""The key of `deploys.Deploys`."""
LEVEL_10_KEY: Final = "releases"
"""The key under which workers of feature level 10 declare."""
STORES_STARTS: Final = "s-"
"""Begins the name of a release that runs today's SDK: its workers ask the owners of jobs, and store the start
of a job without retries (rule Q6).
"""
GONE_MS: Final = 120_000
"""After this time without a word, a worker counts as dead."""
UNHEARD_MS: Final = 2 * GONE_MS
"""How long after its release was last heard a worker may still have begun a job, whatever the clocks differ
by.
"""


class _Release(Struct):
    speakers: dict[str, int] = {}


class _Deploys(Struct):
    releases: dict[str, _Release] = {}
    unstored_starts_ms: int = 0


class _Level10(Struct):
    seen_ms: dict[str, int] = {}


class Running(NamedTuple):
    """Which kinds of workers an app has."""

    has_todays: bool
    has_legacy: bool
    legacy_until_ms: int
    """No legacy worker has begun a job after this time."""


_decode_deploys: Final = json.Decoder(_Deploys).decode
_decode_level_10: Final = json.Decoder(_Level10).decode


async def running_workers(port: Port) -> Running:
    """Return which kinds of workers have been heard from lately."""
    stored, stored_level_10 = await port.get([DEPLOYS_KEY, LEVEL_10_KEY])
    deploys = _decode_deploys(stored.value or b"{}")
    todays_ms = [0]
    legacy_ms = [0, *_decode_level_10(stored_level_10.value or b"{}").seen_ms.values()]
    for name, release in deploys.releases.items():
        if name.startswith(STORES_STARTS):
            todays_ms.extend(release.speakers.values())
        else:
            legacy_ms.extend(release.speakers.values())

    since_ms = port.now_ms() - GONE_MS
    return Running(
        has_todays=max(todays_ms) > since_ms,
        has_legacy=max(legacy_ms) > since_ms,
        legacy_until_ms=max(deploys.unstored_starts_ms, max(legacy_ms) + UNHEARD_MS),
    )
