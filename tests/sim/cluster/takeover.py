"""Runs `millpond broker --alone --with` on the disks of a simulated cluster (rules 47 and 77)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any, Final, TypeVar

import millpond
from millpond.client import Client
from millpond_broker.broker import ROLE
from millpond_broker.cluster.takeover import Alone, DryRunEnded, Takeover
from millpond_broker.core.metadata.commands import Voter
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.metadata.command_codec import encode_snapshot
from millpond_broker.metadata.single_voter import replayed
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import Store, format_joiner
from millpond_broker.peers.port import PeerUnreachable
from millpond_broker.storage.cluster_record import ClusterRecord, DirectoryRole, write_cluster_record
from millpond_broker.storage.directory import DataDirectory
from tests.sim.cluster.calls import client_address_of
from tests.sim.cluster.peers import address_of
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import within
from tests.sim.cluster.world import World
from tests.sim.disk import SimFiles
from tests.sim.names import DirectoryNode
from tests.support.builders.storage import get

T = TypeVar("T")
VOTER: Final = 1
"""The broker that takes over."""


class _Offline:
    """The threads and the network of a broker that is alone."""

    async def run(self, call: Callable[[], T]) -> T:
        return call()

    async def open(self, *_arguments: object) -> None:
        raise PeerUnreachable("every other broker is stopped")


def files_below(disk: SimFiles, directory: Path) -> Iterator[tuple[Path, bytes | None]]:
    """Yield every file with its content, and every directory with None."""
    for name in sorted(disk.list(directory)):
        path = directory / name
        if isinstance(disk._lookup(path), DirectoryNode):
            yield path, None
            yield from files_below(disk, path)
        else:
            yield path, get(disk, path)


class Disaster:
    """The disks that are left of a cluster whose brokers have all stopped."""

    def __init__(self, world: World, survivors: Iterable[int]) -> None:
        self.world = world
        self.image = world.voters.last_images[VOTER]
        """The metadata that the voter has, which may be outdated."""
        self.disk = world.hosts[VOTER].disk
        self.report: list[str] = []
        assert self.image.cluster_id is not None
        # The model of the voters keeps nothing on the disks.
        format_joiner(self.disk, DATA_DIR)
        store = Store.open(self.disk, DATA_DIR)
        with closing(store.raft_log):
            store.raft_log.set_term(world.voters.term, None)
            store.install(Snapshot(self.image.version, world.voters.term, encode_snapshot(self.image)))
        write_cluster_record(self.disk, DATA_DIR, ClusterRecord(self.image.cluster_id, DirectoryRole.VOTER))
        self.mounted = SimFiles(Random(0))
        """Has the survivors' directories, at `paths`."""
        self.paths = {broker_id: Path(f"/broker-{broker_id}") for broker_id in survivors}
        for broker_id, root in self.paths.items():
            self.mounted.make_directory(root)
            for path, content in files_below(world.hosts[broker_id].disk, DATA_DIR):
                copy = root / path.relative_to(DATA_DIR)
                if content is None:
                    self.mounted.make_directory(copy)
                else:
                    with closing(self.mounted.open(copy, create=True)) as file:
                        file.write_at(0, [content])

    async def take_over(self, disk: SimFiles | None = None, **options: Any) -> None:
        """Run the command on the voter's disk, or on a clone. `options` are those of `Alone`."""
        disk = disk or self.disk
        self.report.clear()
        options.setdefault("survivors", tuple(self.paths.values()))
        alone = Alone(self.report.append, survivor_files=self.mounted, **options)
        operations = self.mounted.operations
        offline: Any = _Offline()
        try:
            with closing(DataDirectory.open(disk, DATA_DIR, role=ROLE, new_id="")) as directory:
                me = Voter(VOTER, directory.directory_id, address_of(VOTER))
                with suppress(DryRunEnded):
                    await Takeover(disk, directory, offline, offline, me).run(alone, bytes(range(16)))
        finally:
            assert self.mounted.operations == operations, "the survivors' directories are only read"

    @property
    def listed(self) -> set[str]:
        """The partitions in the latest report, such as `orders-3`."""
        return {line.split()[0] for line in self.report if line.startswith("  ") and "-" in line.split()[0]}

    def metadata(self, disk: SimFiles | None = None) -> MetadataImage:
        """Return the metadata on the voter's disk, or on a clone."""
        store = Store.open(disk or self.disk, DATA_DIR)
        with closing(store.raft_log):
            return replayed(store)

    async def serve(self) -> Client:
        """Start the voter after its takeover, and return a client."""
        self.world.voters.continue_from(self.metadata())
        self.world.hosts[VOTER].start()
        await within(60, lambda: self.world.hosts[VOTER].is_ready)
        return await millpond.connect(client_address_of(VOTER, self.world.domain))
