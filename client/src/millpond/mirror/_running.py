"""Runs a mirror until it is stopped or fenced: `millpond mirror run`.

An error of either cluster ends the current `Follower`. The mirror then sets the standby's role again, which
fences its own calls that may still be under way, and goes on as after a crash (rule M1).
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable
from typing import Final, NoReturn

from millpond._core.backoff import Backoff
from millpond._transport.backup import standby as calls
from millpond._transport.backup.standby import ClusterRole, Summary
from millpond.backup._copying import Progress, Silent
from millpond.client import Client
from millpond.mirror._following import Follower
from millpond.mirror._rights import follow_rights
from millpond.mirror._roles import acting, checked_pair, first_error, is_final
from millpond.mirror._staging import Staging
from millpond.mirror._status import MirrorStatus, status_of
from millpond.wire.durations import Duration
from millpond.wire.errors import ClusterUnavailable, InvalidConfig, MillpondError
from millpond.wire.timestamps import seconds

EVERY_SECONDS: Final = 2.0
HELD_SHARE: Final = 0.01
"""Moments follow each other more slowly if they would hold the source's commits for more of the time."""
STRETCHED_SECONDS_MAX: Final = 5.0
"""They are not slowed beyond this interval, so that the standby stays current."""
RETRY: Final = Backoff(first_s=0.5, factor=2.0, max_s=5.0)

_log: Final = logging.getLogger("millpond")


async def run(
    source: Client,
    standby: Client,
    *,
    every: Duration = EVERY_SECONDS,
    rate: int | None = None,
    progress: Progress | None = None,
    on_status: Callable[[MirrorStatus], None] | None = None,
    accept_loss: str | None = None,
) -> NoReturn:
    """Replicate a cluster to its standby until cancelled.

    The mirror keeps running through outages of either cluster. Both clients need the `administer` permission
    on their cluster.

    Args:
        source: A client of the cluster to replicate.
        standby: A client of the standby. Do not use it for anything else while the mirror runs.
        every: Seconds from the start of one recovery point to the start of the next.
        rate: The maximum bytes per second to copy. `None` means unlimited.
        progress: An object that receives progress updates for the initial copy, through its methods
            `begin(records)` and `add(records, size_bytes)`.
        on_status: A function that is called with the standby's status after each recovery point and each
            error.
        accept_loss: The ID in `MirrorStatus.loss`, to continue although the source has lost data. Data that
            exists only on the standby is then discarded. Pass a newly connected `source` with it.

    Raises:
        InvalidRequest: The standby is neither empty nor this source's standby, the source is not a primary,
            the source has lost data, or the source requires credentials and the standby does not.
        MirrorFenced: The standby was promoted, or another mirror has started.
        InvalidConfig: `every` or `rate` is not positive.
    """
    every_s = seconds(every, "every")
    if not 0 < every_s < math.inf:
        raise InvalidConfig(key="every", reason=f"must be a time greater than 0, not {every!r}")
    if rate is not None and not rate > 0:
        raise InvalidConfig(key="rate", reason=f"must be more than 0 bytes a second, not {rate!r}")
    source_role, role = await checked_pair(source.connection, standby.connection)
    address = source.connection.bootstrap
    role = role._replace(role="standby", other_id=source_role.cluster_id, other_address=address)
    mirror = _Mirror(source, standby, role, every_s, on_status or (lambda _: None))
    with acting(standby):
        while True:
            follower = Follower(
                source,
                standby,
                rate=rate,
                progress=progress or Silent(),
                accepted_loss=accept_loss,
                is_patient=True,
            )
            await mirror.follow(follower)


class _Mirror:
    """What a mirror keeps from one `Follower` to the next."""

    def __init__(
        self,
        source: Client,
        standby: Client,
        role: ClusterRole,
        every_s: float,
        on_status: Callable[[MirrorStatus], None],
    ) -> None:
        self._source = source
        self._standby = standby
        self._role = role
        self._request_id: int | None = None
        """That of a setting of the role whose outcome is unknown."""
        self._every_s = every_s
        self._on_status = on_status
        self._failures = 0
        self._problem = ""
        self._staging = Staging(standby.connection)
        """The last one that has written a head."""

    async def follow(self, follower: Follower) -> None:
        """Work until an error that may pass, and then pause. Raises any other."""
        try:
            await self._claim()
            await follower.open(self._role.other_id)
            if self._problem:
                follower.staging.summary = follower.staging.summary._replace(problem=self._problem)
                await follower.staging.save()
            # A first moment must not be promoted without the rights that go with it.
            await follow_rights(
                self._source.connection, self._standby.connection, follower.staging, is_first=True
            )
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_rights(follower))
                await self._follow_moments(follower)
        except* MillpondError as errors:
            error = first_error(errors)
        if is_final(error):
            raise error
        problem = self._problem_of(error)
        if problem != self._problem:
            _log.warning("mirror: %s; trying again", problem)
        self._problem = problem
        self._failures += 1
        self._report(follower)
        await asyncio.sleep(RETRY.delay_s(self._failures, random.random()))  # noqa: S311 - jitter

    def _problem_of(self, error: MillpondError) -> str:
        """Describe an error. An outage names its cluster, and reads the same whichever call has met it."""
        outage = error if isinstance(error, ClusterUnavailable) else error.__cause__
        if isinstance(outage, ClusterUnavailable):
            for name, client in (("source", self._source), ("standby", self._standby)):
                if outage.tried.keys() & client.connection.watch.known_addresses():
                    return f"in the {name}, {outage}"
        return str(error)

    async def _claim(self) -> None:
        """Set the role. If an earlier try has done that without an answer, this one repeats it."""
        self._request_id = self._request_id or calls.new_request_id()
        self._role = await calls.set_role(self._standby.connection, self._role, request_id=self._request_id)
        self._request_id = None

    async def _follow_moments(self, follower: Follower) -> NoReturn:
        loop = self._source.connection.loop
        while True:
            began = loop.time()
            copied = await follower.copy_moment()
            staging = follower.staging
            interval_s = self._every_s
            if copied is not None:
                self._failures = 0
                interval_s = max(interval_s, min(copied.held_s / HELD_SHARE, STRETCHED_SECONDS_MAX))
                held_share = copied.held_s / max(interval_s, loop.time() - began)
                staging.summary = staging.summary._replace(held_share=held_share)
            if staging.summary.problem not in ("", self._problem):
                _log.warning("mirror: %s; trying again", staging.summary.problem)
            self._problem = staging.summary.problem
            self._report(follower)
            await asyncio.sleep(began + interval_s - loop.time())

    async def _follow_rights(self, follower: Follower) -> NoReturn:
        while True:
            await asyncio.sleep(min(self._every_s, EVERY_SECONDS))
            await follower.guard.check()  # earlier rights would undo revocations
            await follow_rights(self._source.connection, self._standby.connection, follower.staging)

    def _report(self, follower: Follower) -> None:
        if follower.staging.written is not None:
            self._staging = follower.staging
        summary = self._staging.written or Summary()
        now_ms = self._staging.standby_ms()
        self._on_status(status_of(self._role, summary._replace(problem=self._problem), now_ms))
