"""A simulated standby cluster beside its source."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import millpond
from millpond import mirror
from millpond.errors import MillpondError
from millpond.wire.feature_levels import FEATURE_LEVEL
from tests.sim.cluster.calls import client_address_of
from tests.sim.cluster.script import within
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import Neighbour
from tests.sim.erasures import secrets_on


class Site:
    """A standby, and its mirror."""

    def __init__(self, world, brokers):
        self._world = world
        self._mirrors = []
        self.cluster = Neighbour(world, brokers)
        for host in self.cluster.hosts.values():
            host.start()

    async def connect(self, level=FEATURE_LEVEL):
        """With some seeds, the first broker holds the cluster at the previous level until it is restarted."""
        await within(60, self.cluster.is_ready)
        first = self.cluster.hosts[1]
        if first.holds_level() and level == FEATURE_LEVEL:
            first.kill()
            await asyncio.sleep(1)
            first.start()
        await within(60, lambda: self.cluster.is_whole() and self.cluster.image.feature_level == level)
        addresses = [client_address_of(it, self.cluster.domain) for it in self.cluster.hosts]
        return await millpond.connect(",".join(addresses))

    def stop_mirror(self):
        self._mirrors[-1].crash()

    def start_mirror(self):
        process = SdkProcess(self._world, 101 + len(self._mirrors), f"mirror{len(self._mirrors)}")
        self._mirrors.append(process)

        async def run(source):
            while True:
                with suppress(MillpondError):
                    async with await process.connect_to(self.cluster) as standby:
                        await mirror.run(source, standby, every=0.3)
                await asyncio.sleep(0.5)

        process.run(run)

    async def settled(self, standby):
        """Wait for some more moments, and for the standby's erasures."""
        async with asyncio.timeout(300):
            moments = set()
            while len(moments) < 5:
                moments.add((await mirror.status(standby)).moment)
                await asyncio.sleep(0.2)
        await within(300, lambda: not any(it.waiting for it in self.cluster.image.erasures))

    def secrets(self):
        return {secret for host in self.cluster.hosts.values() for _, secret in secrets_on(host.disk)}
