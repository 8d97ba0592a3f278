"""A host that runs a voter, with the adapter, on a simulated disk."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import TypeVar

from millpond.wire.errors import NotADataDirectory, StorageFull
from millpond_broker.cluster.move import end_move, plan_move
from millpond_broker.core.cluster.move import Move
from millpond_broker.core.metadata.apply import CommandResult
from millpond_broker.core.metadata.commands import Envelope, InitCluster
from millpond_broker.core.metadata.commands import Voter as VoterRecord
from millpond_broker.core.metadata.outcomes import ProposeOutcome
from millpond_broker.metadata.command_codec import decode, encode, encode_snapshot
from millpond_broker.metadata.log import CommittedEntry
from millpond_broker.metadata.raft.compaction import CompactionOptions
from millpond_broker.metadata.raft.guards import Guards
from millpond_broker.metadata.raft.voter import Voter, VoterFailed, VoterOptions
from millpond_broker.metadata.raft_log import RaftLogFailed
from millpond_broker.metadata.raft_log_records import RaftLogDamaged
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import (
    FIRST_COMMAND_INDEX,
    METADATA,
    Store,
    format_directory,
    format_joiner,
)
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.sim.raft.checker import Anomaly
from tests.sim.raft.judge import Judge
from tests.sim.raft.world import CannotStart, Ended, Host, World

T = TypeVar("T")
DATA = Path("/data")
CLUSTER_ID = b"simulated group!"
OPTIONS = VoterOptions(compaction=CompactionOptions(entries=60, entries_max=200))
"""Snapshots are frequent: most of what goes wrong does so around them."""


def record_of(host_id: int, site: int = 1) -> VoterRecord:
    """A voter, as others know it. Its port is the number of its site."""
    return VoterRecord(host_id, f"disk-{host_id}", f"host-{host_id}:{site}")


def registered_address(host_id: int, site: int) -> str:
    """The address that a broker registers, which is not the one that it was added with."""
    return f"a:{host_id + site}"


def _addresses(host_id: int, site: int) -> tuple[str, str]:
    return record_of(host_id, site).address, registered_address(host_id, site)


class VoterProcess:
    """See `world.Process`. What the voter raises becomes an end of the process, or an anomaly."""

    def __init__(self, host: VoterHost, voter: Voter, move: Move | None = None) -> None:
        self.host = host
        self.voter = voter
        self.move = move
        self._move_proposed_in = 0

    @property
    def leads_term(self) -> int:
        return self.voter._library.term if self.voter.is_leader else 0

    @property
    def peers(self) -> Sequence[int]:
        addresses = sorted(self.voter.peer_addresses.items())
        site = self.host.world.site
        for peer, address in addresses:
            # Rule 78 protects a removed voter's address only until it registers, which these do not simulate.
            if peer not in self.voter.voters and address == self.host.known.get(peer):
                continue
            if any(address in _addresses(peer, earlier) for earlier in range(1, site)):
                raise Anomaly(
                    "earlier-address", f"voter {self.host.host_id} dials {address} from site {site}"
                )
        return [peer for peer, address in addresses if address in _addresses(peer, site)]

    def admits(self, peer: int) -> bool:
        if self.host.admits_all:
            return True
        other = self.host.world.hosts[peer].process
        assert isinstance(other, VoterProcess), "it runs"
        return self.voter.admit(other.voter.identity()) is None

    def tick(self) -> None:
        self._guarded(self.voter.tick)
        if self.move is not None:
            self._guarded(lambda: self._continue_move(self.move))

    def _continue_move(self, move: Move) -> None:
        """What `move_if_needed` does on its event loop."""
        voter = self.voter
        if move.is_recorded(voter.image.voters.get(move.broker_id)):
            self.host.end_move()
        elif voter.term > self._move_proposed_in:
            self._move_proposed_in = voter.term
            proposer = self.host.world.random.randbytes(16)
            voter.propose(encode(Envelope(proposer, 1, 0, move.command())), self._move_proposed)

    def _move_proposed(self, _outcome: ProposeOutcome) -> None:
        self._move_proposed_in = 0

    def receive(self, peer: int, message: bytes) -> None:
        if self.voter.receive_repeat(peer, message):
            self.host.world.count("heartbeat repeated")
            return
        before = self.voter.image
        self._guarded(lambda: self.voter.receive(peer, message))
        if self.voter.image is not before:  # entries are applied in ticks only
            self.host.world.count("snapshot installed")
            self.host.judge.begins(self.host.host_id, self.voter.image, is_start=False)

    def take_outgoing(self) -> Sequence[tuple[int, bytes]]:
        return self.voter.take_outgoing()

    def peer_connected(self, peer: int) -> None:
        self.voter.peer_connected(peer)

    def peer_disconnected(self, peer: int) -> None:
        self.voter.peer_disconnected(peer)

    def propose(self, data: bytes, done: Callable[[ProposeOutcome], None]) -> None:
        self.voter.propose(data, done)

    def hand_over(self) -> None:
        self._guarded(self.voter.transfer_leadership)

    def _guarded(self, action: Callable[[], object]) -> None:
        try:
            action()
        except SimulatedCrash:
            raise Ended(self.host.dies_by) from None
        except VoterFailed as failed:
            self.host.explain(failed)
            raise Ended("failed") from None


class VoterHost(Host):
    """`initial_voters`: formatted with them in the first command; None for one that others add."""

    def __init__(
        self,
        world: World,
        judge: Judge,
        host_id: int,
        *,
        seed: int,
        initial_voters: Sequence[int] | None,
        known: Mapping[int, str],
        guards: Guards,
        admits_all: bool = False,
        options: VoterOptions = OPTIONS,
    ) -> None:
        super().__init__(host_id)
        self.world = world
        self.judge = judge
        self.disk = SimFiles(Random(f"disk {seed} {host_id}"))
        self.dies_by = "power"
        self._random = Random(f"voter {seed} {host_id}")
        self.known = known
        self._guards = guards
        self.admits_all = admits_all
        self._directory_id = record_of(host_id).directory_id
        self._options = options
        self._voter: Voter | None = None
        self._disk_may_fail = False
        self._was_wiped = False
        self._intact: SimFiles | None = None
        """The disk as it was before a bit of it was turned."""
        self.disk.make_directory(DATA)
        self.disk.sync_directory(Path("/"))
        if initial_voters is None:
            format_joiner(self.disk, DATA)
        else:
            voters = tuple(map(record_of, initial_voters))
            first = encode(Envelope(CLUSTER_ID, 1, 0, InitCluster(CLUSTER_ID, voters)))
            format_directory(self.disk, DATA, first, term=1, vote=str(initial_voters[0]))

    @property
    def is_damaged(self) -> bool:
        """A bit of its disk was turned, and it has not started since."""
        return self._intact is not None

    def boot(self) -> VoterProcess:
        address = record_of(self.host_id, self.world.site).address
        move = None
        if self.world.site > 1:
            configured = {**self.known, self.host_id: address}
            move = self._on_disk(lambda: plan_move(self.disk, DATA, self.host_id, configured))
        store = self._on_disk(lambda: Store.open(self.disk, DATA))
        self._check_damage(store)
        try:
            voter = Voter(
                store,
                broker_id=self.host_id,
                directory_id=self._directory_id,
                now=self.world.clock,
                random=self._random,
                options=self._options,
                guards=self._guards,
                configured=self.known if move is None else move.new,
                address=address,
                is_moving=move is not None,
                on_applied=self._applied,
            )
        except VoterFailed as failed:
            self.explain(failed)
            raise Ended("failed") from None
        self._voter = voter
        if store.snapshot is None and voter.image.version:
            (first,) = store.raft_log.entries(FIRST_COMMAND_INDEX, 1)
            self.judge.formatted(CommittedEntry(first.index, first.term, decode(first.data)))
        self.judge.begins(self.host_id, voter.image, is_start=True)
        return VoterProcess(self, voter, move)

    def end_move(self) -> None:
        """Close the voter, replace its log from before the move, and start it again."""
        voter, self._voter = self._voter, None
        assert voter is not None, "it runs"
        snapshot = Snapshot(voter.image.version, voter.image_term, encode_snapshot(voter.image))
        voter.close()
        self._on_disk(lambda: end_move(self.disk, DATA, snapshot))
        self.world.count("voter moved")
        self.world.after(0.0, lambda: self.world.start(self.host_id))
        raise Ended("stop")

    def end(self, how: str) -> None:
        voter, self._voter = self._voter, None
        if voter is not None and how == "stop":
            try:
                voter.close()
            except SimulatedCrash:
                how = self.dies_by
        elif voter is not None and how == "failed":
            voter.abandon()
        if how == "power":
            self.disk.crash()
        else:
            self.disk.kill()

    def explain(self, failed: VoterFailed) -> None:
        """A voter may fail when its disk did. Raises Anomaly for any other reason."""
        cause: BaseException | None = failed
        while cause is not None:
            if isinstance(cause, Anomaly):  # found where it applied an entry
                raise cause
            if isinstance(cause, NotADataDirectory) and self._was_wiped:
                self.is_gone = True
                return
            if isinstance(cause, RaftLogFailed | OSError | StorageFull) and self._disk_may_fail:
                self.world.count("voter failed")
                return
            cause = cause.__cause__ or cause.__context__
        raise Anomaly("assertion", f"voter {self.host_id}: {failed}") from failed

    def _on_disk(self, call: Callable[[], T]) -> T:
        try:
            return call()
        except SimulatedCrash:
            raise Ended(self.dies_by) from None
        except RaftLogDamaged as damaged:
            if self._intact is None:
                raise Anomaly("refused-to-start", f"voter {self.host_id}: {damaged}") from None
            self._intact = None
            self.world.count("damage refused")
            raise CannotStart(str(damaged)) from None
        except (OSError, RaftLogFailed, StorageFull) as error:
            if not self._disk_may_fail:
                raise Anomaly("assertion", f"voter {self.host_id}: {error}") from error
            raise Ended("failed") from None

    def _check_damage(self, store: Store) -> None:
        """A start on a damaged disk has lost nothing."""
        if self._intact is None:
            return
        self._intact.heal()  # a clone has the faults, too
        intact, self._intact = Store.open(self._intact, DATA), None
        found, expected = store.raft_log, intact.raft_log
        first = max(found.first_index, expected.first_index)
        if (found.term, found.vote, found.entries(first)) != (
            expected.term,
            expected.vote,
            expected.entries(first),
        ):
            raise Anomaly("damage-unnoticed", f"voter {self.host_id}: a bit was turned, and entries are gone")
        expected.abandon()
        self.world.count("damage harmless")

    def _applied(self, entry: CommittedEntry, result: CommandResult) -> None:
        self.judge.applied(self.host_id, entry, result)

    def hand_over(self) -> None:
        """Let another voter lead, if this one does."""
        self.world.call(self, lambda process: process.hand_over())

    # --- faults of its disk -----------------------------------------------------------------------------

    def crash_inside(self, random: Random) -> None:
        self.dies_by = random.choice(("power", "power", "kill"))
        if self._voter is not None and random.random() < 0.5:
            self._voter.compact_soon()
        self.disk.crash_after(random.randrange(random.choice((3, 12, 60))))

    def fail_sync(self, random: Random) -> None:
        self._disk_may_fail = True
        self.disk.fail_next_sync(written=random.choice((0.0, 0.5, 1.0)))

    def fill_disk(self, random: Random) -> None:
        self._disk_may_fail = True
        used = sum(len(pages.cached) for pages in self.disk._all_pages())
        self.disk.capacity_bytes = used + random.choice((0, 500, 20_000))

    def wipe(self) -> None:
        """Somebody puts an empty disk in, under the same id, while it is down."""
        assert self._voter is None, "it is down"
        self._was_wiped = True
        self._directory_id += "-again"
        self.disk = SimFiles(self._random)
        self.disk.make_directory(DATA)
        self.disk.sync_directory(Path("/"))
        format_joiner(self.disk, DATA)

    def compact(self) -> None:
        if self._voter is not None:
            self._voter.compact_soon()

    def flip(self, random: Random) -> bool:
        if self._voter is not None:
            return False
        home = DATA / METADATA
        names = [(name, size) for name, size in sorted(self.disk.list(home).items()) if size]
        name, size = random.choice(names)
        self._intact = self.disk.clone(Random(random.random()))
        self.disk.flip_bit(home / name, random.randrange(size * 8))
        return True

    def repair_disk(self) -> None:
        self.disk.heal()
        self.disk.capacity_bytes = None
        self.disk._operations_left = None
