"""A broker as a process on a machine: production code on a simulated disk, clock, network and threads.

A process is killed where it stands: its tasks are cancelled, and whatever they still do reaches neither disk
nor network. What is on the disk after that is the disk's business (`SimFiles.kill`, `crash`).
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Mapping
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

from millpond.v1 import produce_pb2
from millpond.wire.errors import NotADataDirectory
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker import app
from millpond_broker.broker import LOGS_AT_ONCE, ROLE, Broker
from millpond_broker.config import Config, load
from millpond_broker.core.replication.leader import Acks
from millpond_broker.metadata.log import MetadataLog
from millpond_broker.metadata.member_log import MemberLog, MemberOptions, VoterLog
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.replication.group_sync import SYNC_THREADS
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import Files
from millpond_broker.storage.space import WatchedFiles
from tests.sim.cluster.calls import CALL, Seen, client_address_of, methods_of, serve_calls, unseen
from tests.sim.cluster.metadata_log import SimMetadataLog
from tests.sim.cluster.peers import SimPeerStreams, address_of
from tests.sim.cluster.ports import DiskSpeed, ProcessFiles, SimBlocking, SimClock, SimDiskThread
from tests.sim.cluster.serving import serve_clients
from tests.sim.disk import SimFiles
from tests.sim.loop import OWNER, Owner

if TYPE_CHECKING:
    from tests.sim.cluster.world import World

ACKS: Final = {produce_pb2.ACKS_ALL: Acks.ALL, produce_pb2.ACKS_LEADER: Acks.LEADER}
DATA_DIR: Final = Path("/data")
REAP_SECONDS: Final = 1.0
"""After a death: what is left of its tasks is cancelled once more."""
COLD_EVERY: Final = 4
"""In one run of so many, readers that are behind need other threads, and no probe ever finds a page."""
EVICTS_FROM: Final = 1000
"""From this seed on, another run of COLD_EVERY empties page caches. Scenarios and planted bugs lie below."""
HOLDS_EVERY: Final = 3
"""From EVICTS_FROM on, one run of this many has the previous feature level until broker 1 restarts."""
WAITS_FOR_SYNCS_FROM: Final = 7_000_000
"""From this seed on, event loops wait for quick syncs, as they do in a real broker."""
FEW_DESCRIPTORS_EVERY: Final = 7
"""In one world of so many, brokers are short of descriptors, so that idle logs close their files."""

RESERVE_BYTES = 1 << 30
"""The default would depend on this machine's disk."""


def _assemble(*arguments: Any, **ports: Any) -> Broker:
    """Give the broker a fixed version. It travels in messages, so each build would make other runs."""
    with patch.object(app, "__version__", "0.0.0.dev0"):
        return app.assemble(*arguments, **ports)


class _ShortOfDescriptors(WatchedFiles):
    def is_short_of_descriptors(self) -> bool:
        return True


class _OldCopy(DataDirectory):
    """A directory that looks like a copy from before the last start. It must not register (rule 83)."""

    @property
    def starts(self) -> list[str]:
        return ["an earlier start"]

    def note_starts(self, files: Files, starts: list[str]) -> None:
        raise AssertionError("an old copy is about to register")

    def note_feature_level(self, files: Files, level: int) -> None:
        """It has the latest level already, and the real starts must stay on the disk."""


def _is_refusal(error: BaseException) -> bool:
    if isinstance(error, ExceptionGroup):
        return all(map(_is_refusal, error.exceptions))
    return isinstance(error, NotADataDirectory)


@cache
def config_of(broker_id: int, scrub_pause_ms: int | None) -> Config:
    """Bounds are to be met, and so some are smaller than a file could set them."""
    settings = {"broker.id": str(broker_id), "broker.data_dir": str(DATA_DIR), "broker.listen": "sim:7070"}
    usual = load(None, {}, settings)
    return replace(
        usual,
        limits=replace(
            usual.limits,
            produce_stream_bytes_max=16 << 10,
            produce_bytes_max=256 << 10,
            fetch_stream_bytes_max=64 << 10,
            fetch_chunk_bytes=4 << 10,
            streams_max=1000,
            partitions_max=200,
            reserve_bytes=RESERVE_BYTES,
            upkeep_ms=500,
            scrub_pause_ms=scrub_pause_ms or usual.limits.scrub_pause_ms,
            stop_timeout_ms=3000,
        ),
    )


class BrokerHost:
    """A machine with a disk, on which one broker starts and ends."""

    def __init__(self, world: World, broker_id: int) -> None:
        self.world = world
        self.broker_id = broker_id
        self.random = Random(f"{world.seed} host {broker_id}")
        self.disk = SimFiles(Random(f"{world.seed} disk {broker_id}"))
        self.speed = DiskSpeed()
        self.clock = SimClock(
            world.loop, rate=self.random.uniform(0.9999, 1.0001), skew_ms=self.random.randrange(-500, 500)
        )
        self.lives = 0
        self._power_losses = 0
        self.is_kept_off = False
        """Whether the machine stays off, whoever wants it started."""
        self.tries_old_copy = False
        """Whether the next process starts on an old copy of the directory, and so has to end by itself."""
        self.owner: Owner | None = None
        """Of the process that runs; None while none does."""
        self.broker: Broker | None = None
        self.is_ready = False
        self._stopping: asyncio.Event | None = None
        directory = DataDirectory.open(self.disk, DATA_DIR, role=ROLE, new_id=self.random.randbytes(16).hex())
        self.directory_id = directory.directory_id
        directory.close()
        self.disk.on_sync = self._on_sync
        self._evicts = world.seed >= EVICTS_FROM and world.seed % COLD_EVERY == 2
        if not self._evicts:  # it also takes pages that were just used, for which no reader has to ask
            self.disk.on_cold_read = self._on_cold_read
        self.cold_reads_on_loop: list[str] = []

    def _evict(self, owner: Owner, random: Random) -> None:
        if not owner.is_dead:
            self.disk.evictions += 1
            self.world.loop.call_later(random.uniform(0.1, 3.0), self._evict, owner, random)

    def _on_cold_read(self, path: Path) -> None:
        """A read of evicted pages outside a thread stops the event loop (rule 70)."""
        owner = self.owner
        if owner is not None and not owner.is_in_thread and OWNER.get() is owner:
            self.world.loop.block(owner, self.speed.most + self.speed.stall)
            calls = [frame.f_code.co_name for frame, _ in traceback.walk_stack(None)]
            self.cold_reads_on_loop.append(f"{path} in {' < '.join(calls[:14])}")

    def _on_sync(self, path: Path) -> None:
        """A sync outside a thread stops the event loop. A broker that serves must make none (rule 70)."""
        owner = self.owner
        if owner is None or owner.is_in_thread or OWNER.get() is not owner:
            return
        self.world.loop.block(owner, self.speed.most + self.speed.stall)
        replicas = None if self.broker is None else self.broker._partitions
        if self.is_ready and replicas is not None:
            calls = [frame.f_code.co_name for frame, _ in traceback.walk_stack(None)]
            self.world.synced_on_loop(f"{owner} syncs {path} in {' < '.join(calls[:14])}")

    # --- its life ---------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a process, unless one runs."""
        if self.owner is not None or self.is_kept_off:
            return
        self.lives += 1
        self.owner = Owner(f"broker {self.broker_id}, life {self.lives}")
        self.world.network.up(self.broker_id, self.owner)
        self.world.note(f"start {self.broker_id}")
        self.world.loop.call_soon(self._boot, self.owner, context=self.owner.context)

    def _boot(self, owner: Owner) -> None:
        if not owner.is_dead:
            self.world.loop.create_task(self._run(owner), name=owner.name)

    async def _run(self, owner: Owner) -> None:
        world, loop = self.world, self.world.loop
        random = Random(f"{world.seed} broker {self.broker_id} life {self.lives}")
        self._stopping = asyncio.Event()

        files = ProcessFiles(self.disk, owner)
        self.disk.is_cold = world.seed % COLD_EVERY == COLD_EVERY - 1
        if self._evicts:
            self._evict(owner, Random(f"{world.seed} evictions of {owner.name}"))
        disk = SimBlocking(loop, owner, random, self.speed)
        streams = SimPeerStreams(world.network, owner, self.broker_id, world.doors)

        is_old_copy = False

        async def open_metadata(directory: DataDirectory) -> MetadataLog:
            nonlocal is_old_copy
            is_wanted, self.tries_old_copy = self.tries_old_copy, False
            has_registered = bool(directory.starts) and self.broker_id in world.image.brokers
            is_upgraded = directory.feature_level == world.image.feature_level == FEATURE_LEVEL
            if is_old_copy := is_wanted and has_registered and is_upgraded:
                directory.__class__ = _OldCopy
            await asyncio.sleep(random.uniform(0.0, 0.02))
            if self.broker_id in world.voters.ids:
                return SimMetadataLog(world.voters, owner, self.broker_id, random.randbytes(16))
            return await self._open_subscribed(directory, files, streams, disk)

        config = world.config_of(self.broker_id, world.scrub_pause_ms)
        if self.holds_level():
            config = replace(config, feature_level_hold=FEATURE_LEVEL - 1)
            world.on_round.append(partial(world.check_held, owner))
            world.level_holder = owner
        syncs = SimBlocking(loop, owner, random, self.speed, threads=SYNC_THREADS)
        if world.seed >= WAITS_FOR_SYNCS_FROM:
            syncs = SimDiskThread(loop, owner, random, self.speed, threads=SYNC_THREADS)
            syncs.on_wait = partial(world.count, "waited for a sync")
        broker = self.broker = _assemble(
            config,
            _ShortOfDescriptors(files) if world.seed % FEW_DESCRIPTORS_EVERY == 1 else files,
            syncs=syncs,
            disk=disk,
            logs=SimBlocking(loop, owner, random, self.speed, threads=LOGS_AT_ONCE),
            clock=self.clock,
            metrics=BrokerMetrics(),
            new_id=lambda: random.randbytes(16),
            streams=streams,
            open_metadata=open_metadata,
            boot_id=f"machine {self.broker_id}, boot {self._power_losses}",
        )

        def ready() -> None:
            self.is_ready = True
            world.note(f"ready {self.broker_id}")

        for kind, handler in serve_clients(broker, self._answered).items():
            world.network.serve(self.broker_id, kind, handler)
        world.network.serve(self.broker_id, CALL, serve_calls(methods_of(broker), self._watch))
        told = "stopped"
        try:
            await broker.run(client_address_of(self.broker_id, world.domain), ready, self._stopping)
        except Exception as error:  # whatever ends a broker: it is the world's to judge
            told = f"ended by itself: {error!r}"
            if is_old_copy and _is_refusal(error):
                world.count("old copies refused")
            elif not owner.is_dead:
                world.broker_failed(self, error)
        if not owner.is_dead:
            self._gone(owner, told)
            self.disk.kill()

    def holds_level(self) -> bool:
        world = self.world
        is_chosen = world.seed >= EVICTS_FROM and world.seed % HOLDS_EVERY == 0
        return is_chosen and self.broker_id == self.lives == 1 and world.image.feature_level < FEATURE_LEVEL

    async def _open_subscribed(
        self, directory: DataDirectory, files: ProcessFiles, streams: SimPeerStreams, disk: SimBlocking
    ) -> MemberLog:
        """The metadata as the product's own code follows them that does not vote (rule 44)."""

        async def open_voter(_addresses: Mapping[int, str]) -> VoterLog:
            raise AssertionError("it is not asked to vote")

        voters = self.world.voters
        configured = {broker_id: address_of(broker_id) for broker_id in voters.ids}
        log = await MemberLog.open(
            MemberOptions(broker_id=self.broker_id, configured=configured),
            files,
            directory,
            streams,
            disk=disk,
            open_voter=open_voter,
        )
        log.subscribe(voters.compare)
        return log

    def _answered(self, key: tuple[bytes, int], acks: Acks) -> None:
        """It tells a producer that a batch is where its acks want it."""
        if self.owner is not None:
            self.world.on_answered(self, key, acks)

    def _watch(self, path: str) -> Seen:
        """Who looks at what goes in and out of a call: at produce streams, where somebody judges answers, and
        at those of members of consumer groups and of workers, where there are some.
        """
        if self.world.watch_workers is not None and path.endswith("QueueService/Work"):
            return self.world.watch_workers(self)
        if self.world.watch_members is not None and path.endswith("GroupService/Join"):
            return self.world.watch_members()
        if not self.world.judges_answers or not path.endswith("/Produce"):
            return unseen
        batches: dict[int, tuple[tuple[bytes, int], Acks]] = {}

        def seen(way: str, data: bytes) -> None:
            if way == "<":
                request = produce_pb2.ProduceRequest.FromString(data)
                acks = ACKS.get(request.acks, Acks.NONE)
                batches.update({item.id: ((item.topic_id, item.partition), acks) for item in request.batches})
                return
            for result in produce_pb2.ProduceResponse.FromString(data).results:
                if not result.HasField("error"):
                    self._answered(*batches.pop(result.id))

        return seen

    def stop(self) -> None:
        """Have it stop in order."""
        if self.owner is not None and self._stopping is not None:
            self.world.note(f"stop {self.broker_id}")
            self.world.loop.call_soon(self._stopping.set, context=self.owner.context)

    def kill(self, *, power: bool = False) -> None:
        """End the process where it stands; with the power, what was not synced may be lost, too."""
        if self.owner is None:
            return
        owner = self.owner
        self._gone(owner, "power lost" if power else "killed")
        if power:
            self._power_losses += 1
            self.disk.crash()
        else:
            self.disk.kill()
        self._reap(owner)
        self.world.loop.call_later(REAP_SECONDS, self._reap, owner)

    def pause(self) -> None:
        """Let nothing happen in it."""
        if self.owner is not None:
            self.world.note(f"pause {self.broker_id}")
            self.owner.is_paused = True

    def resume(self) -> None:
        """Let it go on."""
        if self.owner is not None and self.owner.is_paused:
            self.world.note(f"resume {self.broker_id}")
            self.world.loop.resume(self.owner)

    def look(self) -> None:
        """After each round: a crash inside a call on its disk ends it there."""
        if self.disk._crashed and self.owner is not None:
            self.world.count("crash inside")
            self.kill(power=self.random.random() < 0.5)

    def _gone(self, owner: Owner, told: str) -> None:
        self.world.note(f"{told} {self.broker_id}")
        self.owner, self.is_ready, self.broker = None, False, None
        owner.is_dead = True
        self.world.network.down(self.broker_id)
        self.world.voters.left(self.broker_id)
        self.world.doors.pop(self.broker_id, None)
        self.world.broker_gone(self)

    def _reap(self, owner: Owner) -> None:
        self.world.loop.resume(owner)
        for task in owner.tasks():
            task.cancel()
