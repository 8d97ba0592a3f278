"""The cloud profile: real brokers on the disks and networks that people rent. It needs Linux, but not root.

Syncs take 2 to 8 ms, cold reads 20 ms, and bytes between brokers 1 ms each way. Clients reach the brokers
without delay. All of it can be steered while the cluster runs:

    async with CloudCluster(3) as cluster:
        cluster.disks[0].sync_ms_min = cluster.disks[0].sync_ms_max = 400
        cluster.network.delay_seconds = 0.05
        cluster.evict(1)
        cluster.vanish(2)
        await cluster.aio.restart(2)
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from millpond._local.process import BrokerProcess
from millpond._local.wait import Steps
from tests.support.cloud_broker import VANISH, Disk
from tests.support.network import NetworkedCluster
from tests.support.waiting import block_until

SYNC_MS: Final = (2.0, 8.0)
COLD_READ_MS: Final = 20.0
DELAY_SECONDS: Final = 0.001


class CloudCluster(NetworkedCluster):
    """A `LocalCluster` with the cloud profile. Methods take the index of a broker, and `network` its id."""

    command = (sys.executable, "-m", "tests.support.cloud_broker")

    def __init__(self, brokers: int, directory: Path | None = None, **options: Any) -> None:
        super().__init__(brokers, directory, **options)
        self.network.delay_seconds = DELAY_SECONDS
        self.disks: list[Disk] = []
        self._vanished: set[int] = set()
        self._held = ExitStack()

    def evict(self, i: int) -> None:
        """Empty the broker's page cache: all that it has stored is cold, until it is read or written."""
        self.disks[i].evict(self.data_dir / f"broker-{i + 1}")

    def vanish(self, i: int) -> None:
        """The machine is gone: packets of clients and brokers are dropped, and no connection is ended or
        refused. `restart` boots it again. In contrast, the kernel of a broker that hangs (`pause`) answers.
        """
        pid = self._broker(i).pid
        assert pid is not None, "it runs"
        assert not self._broker(i).is_paused, "it can take a signal"
        self._vanished.add(i)
        self.network.unplug(i + 1)
        os.kill(pid, VANISH)
        block_until(lambda: "\nState:\tT" in Path(f"/proc/{pid}/status").read_text())
        self.pause(i)

    def _stop_all(self, brokers: Sequence[BrokerProcess]) -> Steps[None]:
        for broker in brokers:
            if broker.number in self._vanished:
                broker.kill()
        yield from super()._stop_all(brokers)

    def _restart(self, brokers: Sequence[BrokerProcess]) -> Steps[None]:
        for i in self._vanished & {broker.number for broker in brokers}:
            self.kill(i)
            self.network.plug_in(i + 1)
            self._vanished.remove(i)
        yield from super()._restart(brokers)

    def _configure(self, directory: Path) -> None:
        super()._configure(directory)
        self.disks[:] = [Disk.of(directory / f"broker-{number}") for number in self.network.addresses]
        for disk in self.disks:
            disk.sync_ms_min, disk.sync_ms_max = SYNC_MS
            disk.cold_read_ms = COLD_READ_MS

    def _open(self) -> Steps[None]:
        with ExitStack() as held:
            held.enter_context(self.network)
            held.callback(self.disks.clear)
            yield from super()._open()
            self._held = held.pop_all()

    def _close(self, *, failing: bool) -> Steps[None]:
        with self._held:
            yield from super()._close(failing=failing)


FAULTS: Final[Mapping[str, Callable[[Any, int], None]]] = {
    "kill": CloudCluster.kill,
    "vanish": CloudCluster.vanish,
    "hang": CloudCluster.pause,
}
"""The ways to lose a machine. Each takes the cluster and an index, and `restart` undoes it."""
