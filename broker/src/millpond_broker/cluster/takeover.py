"""`millpond broker --alone`: the last broker of a cluster continues as a cluster of its own (rule 47).

Nothing is changed while another voter is running, or if records would be lost without the administrator's
consent. `survivors` finds the best log of each partition (rule 77), and `core/cluster/takeover.py` builds the
new metadata. `cluster_setup.py` runs `Takeover` before the broker opens its metadata.

The cluster gets a new id, which shuts the old brokers out. Topics keep their ids, so running clients still
send their buffered records, once no old broker answers them.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from millpond.wire.errors import InvalidRequest, NotADataDirectory, StorageFailed
from millpond_broker.cluster.survivors import Survey, Survivor
from millpond_broker.core.cluster.internal_topics import shown_name
from millpond_broker.core.cluster.surviving_logs import Choice
from millpond_broker.core.cluster.takeover import Choices, supersedes, taken_over
from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.core.metadata.commands import Voter
from millpond_broker.metadata.command_codec import encode_snapshot
from millpond_broker.metadata.member_log import on_disk
from millpond_broker.metadata.observer_feed import voter_addresses
from millpond_broker.metadata.raft_log import RaftLogFailed
from millpond_broker.metadata.raft_log_records import RaftLogDamaged
from millpond_broker.metadata.single_voter import replayed
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import Store, is_formatted
from millpond_broker.observe.logs import event
from millpond_broker.peers.port import PeerStreams, PeerTooOld, PeerUnreachable, Purpose
from millpond_broker.storage.cluster_record import (
    ClusterRecord,
    DirectoryRole,
    read_cluster_record,
    write_cluster_record,
)
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import Files, ReadOnlyFiles
from millpond_broker.storage.importing import ForeignLog, check_space, finish_import, import_log
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.journal import Journal
from millpond_broker.storage.overlay import Overlay
from millpond_broker.storage.set_aside import intact_batches, segments_from, set_aside
from millpond_broker.system import Blocking

T = TypeVar("T")
_log: Final = logging.getLogger(__name__)

ANSWER_SECONDS_MAX: Final = 3.0
"""How long another voter may take to answer before it counts as lost."""
GAPS_SHOWN: Final = 100
"""How many partitions with missing records the report names."""


@dataclass(frozen=True, slots=True)
class Alone:
    """The options of `--alone`. `say` prints a line for the administrator."""

    say: Callable[[str], None]
    loses_records: bool = False
    is_dry_run: bool = False
    survivors: tuple[Path, ...] = ()
    """The data directories of other stopped brokers (`--with`), which are read through `survivor_files`."""
    survivor_files: Files = field(default_factory=ReadOnlyFiles)


class DryRunEnded(Exception):
    """The dry run has printed its report, and changed nothing."""


@dataclass(frozen=True, slots=True)
class Takeover:
    """Rewrites the metadata of a data directory before the broker opens them."""

    files: Files
    directory: DataDirectory
    disk: Blocking
    streams: PeerStreams
    me: Voter

    async def run(self, alone: Alone, random_id: bytes) -> None:
        """Report what may be missing, import the survivors' logs, and make this broker the only member of a
        new cluster. After a crash, the same command repeats this.

        Raises InvalidRequest if another voter or a survivor runs, if the logs do not fit, or if records would
        be lost without consent; DryRunEnded; DirectoryInUse, NotADataDirectory, StorageFailed, StorageFull.
        """
        if alone.is_dry_run and not isinstance(self.files, Overlay):  # even opening the metadata writes
            await replace(self, files=Overlay(self.files)).run(alone, random_id)
            return
        try:
            image = await self._on_disk(self._read_metadata)
            if image is None:
                alone.say(
                    "this broker has taken its cluster over already, and imports nothing more; start it"
                    " without --alone from now on"
                )
                if alone.is_dry_run:
                    raise DryRunEnded
                return
            with ExitStack() as locks:
                others = []
                for path in alone.survivors:
                    others.append(await self._on_disk(Survivor.open, alone.survivor_files, path, image))
                    locks.callback(others[-1].directory.close)
                await self._take_over(alone, image, others, random_id)
        except (RaftLogDamaged, RaftLogFailed) as error:
            raise StorageFailed(path=str(self.directory.path), reason=str(error)) from None

    async def _on_disk(self, call: Callable[..., T], *arguments: object) -> T:
        return await on_disk(self.disk, self.directory, partial(call, *arguments))

    async def _take_over(
        self, alone: Alone, image: MetadataImage, others: list[Survivor], random_id: bytes
    ) -> None:
        await self._check_others_are_lost(image, others)
        await self._on_disk(finish_import, self.files, self.directory)
        own = await self._on_disk(Survivor, Overlay(self.files), self.directory, image)
        survey = Survey(image, self.disk)
        for survivor in own, *others:
            alone.say(f"verifying all records in {survivor.directory.path}")
            await survey.read(survivor)
        await self._check_others_are_lost(image, others)  # one may have started meanwhile
        choices = survey.choices()
        gap_count = self._report(alone, survey, choices)
        imports = {
            survey.logs[copy]: choice
            for choice in choices.values()
            if (copy := choice.copy) is not None and survey.logs[copy].files is not own.files
        }
        if others:
            size_bytes = await self._on_disk(check_space, self.files, self.directory, imports)
            alone.say(f"logs to import: {len(imports):,}, with {size_bytes:,} bytes")
        if alone.is_dry_run:
            raise DryRunEnded
        if gap_count and not alone.loses_records:
            raise InvalidRequest(
                reason="nothing was changed; to go on without these records, add --lose-records"
            )
        if imports:
            await self._on_disk(lambda: Journal(self.files, self.directory).write_back())
            inventory = await self._on_disk(Inventory, self.files, self.directory.path)
            for log, choice in imports.items():
                await self._on_disk(self._import, inventory, log, choice)
        await self._on_disk(self._rewrite_metadata, random_id, choices)
        counts = {"partitions_in_doubt": gap_count, "partitions_imported": len(imports)}
        event(_log, logging.WARNING, "taken_over", broker=self.me.broker_id, **counts)

    def _read_metadata(self) -> MetadataImage | None:
        """Return the metadata of the old cluster, or None if this command has replaced them already."""
        record = read_cluster_record(self.files, self.directory.path)
        if record is not None and record.started_alone:
            return None
        if not is_formatted(self.files, self.directory.path):
            reason = "it has no metadata: only a broker that was a voter can go on alone"
            raise NotADataDirectory(path=str(self.directory.path), reason=reason)
        store = Store.open(self.files, self.directory.path)
        with closing(store.raft_log):
            image = replayed(store)
        broker = image.brokers.get(self.me.broker_id)
        if broker is None or broker.directory_id != self.me.directory_id:
            reason = f"its metadata do not know it as that of broker {self.me.broker_id}"
            raise NotADataDirectory(path=str(self.directory.path), reason=reason)
        has_never_run = image.controller_id is None
        if record is not None and has_never_run and supersedes(image.cluster_id or b"", record.cluster_id):
            self._record_takeover(image)  # a crash has prevented this last step
            return None
        return image

    async def _check_others_are_lost(self, image: MetadataImage, survivors: list[Survivor]) -> None:
        """Raise InvalidRequest if another voter or a survivor is running. A broker that responds with another
        directory and without metadata has lost its disk, and does not count.
        """
        directory_ids = {each.directory.directory_id for each in survivors}

        async def is_in_cluster(broker_id: int, address: str) -> bool:
            try:
                stream = await self.streams.open(broker_id, address, Purpose.CONTROL, ANSWER_SECONDS_MAX)
            except PeerUnreachable as error:
                return isinstance(error, PeerTooOld)
            stream.close()
            return stream.peer.cluster_id == image.cluster_id or stream.peer.directory_id in directory_ids

        # The lock of a survivor's directory proves nothing if that is a copy from another machine.
        known = (each.broker_id for each in survivors if each.broker_id is not None)
        others = {key: image.brokers[key].peer_address for key in known} | dict(voter_addresses(image))
        others = {key: address for key, address in others.items() if address and key != self.me.broker_id}
        answers = await asyncio.gather(*map(is_in_cluster, others, others.values()))
        running = [key for key, is_running in zip(others, answers, strict=True) if is_running]
        if running and running[0] not in image.voters:
            raise InvalidRequest(
                reason=f"broker {running[0]} is running; stop it, and then use its directory"
            )
        if running:
            raise InvalidRequest(
                reason=f"broker {running[0]} of this cluster is running. Start this one without --alone; if"
                " the two have no majority, stop both and take over with the one that has more"
            )

    def _report(self, alone: Alone, survey: Survey, choices: Choices) -> int:
        """Print what may be missing and which brokers have it. Return the number of such partitions."""
        alone.say(
            f"broker {self.me.broker_id} goes on alone. Whatever the others accepted after it had stopped or"
            " was cut off may be missing: records, topics, and changes of permissions."
        )
        lines = [
            f"{name} is left out, and deleted from this broker: the metadata here do not have it"
            for name in survey.unknown
        ]
        held = Counter[int]()
        for (topic_id, number), choice in choices.items():
            if choice.gap is not None:
                topic = survey.image.topics[topic_id]
                state = topic.partitions[number]
                holders = [key for key in state.replicas if key not in survey.broker_ids]
                held.update(holders)
                in_sync = (*state.isr, *state.elr)
                named = ", ".join(str(key) if key in in_sync else f"{key} (not in sync)" for key in holders)
                lines.append(f"{shown_name(topic)}-{number} {choice.gap}; other replicas: {named or 'none'}")
        for line in sorted(lines)[:GAPS_SHOWN]:
            alone.say(f"  {line}")
        if len(lines) > GAPS_SHOWN:
            alone.say(f"  and {len(lines) - GAPS_SHOWN:,} more partitions")
        if not lines:
            alone.say("  Every partition has all the records of an in-sync replica.")
        for broker_id, count in sorted(held.items()):
            alone.say(f"broker {broker_id} has a replica of {count:,} of these partitions")
        if held:
            alone.say("if such a broker has survived, stop it, and name its data directory with --with DIR")
        return len(lines)

    def _import(self, inventory: Inventory, log: ForeignLog, choice: Choice) -> None:
        """Import a log, after setting aside the records of this broker's own log that it lacks (rule 5)."""
        chosen = choice.copy
        assert chosen is not None, "it is the log to import"
        own = self.directory.partitions / log.path.name
        if choice.gap is not None and self.files.exists(own):
            batches = intact_batches(self.files, segments_from(self.files, own, 0))
            lost = (it for it in batches if not chosen.has(it.header.leader_epoch, it.header.next_offset))
            set_aside(self.files, self.directory.path, own, f"replaced-{chosen.log_end}", lost)
        import_log(self.files, self.directory, inventory, log, is_complete=choice.gap is None)

    def _rewrite_metadata(self, random_id: bytes, choices: Choices) -> None:
        store = Store.open(self.files, self.directory.path)
        with closing(store.raft_log):
            image = take_over(store, replayed(store), self.me, random_id, choices)
        self._record_takeover(image)

    def _record_takeover(self, image: MetadataImage) -> None:
        assert image.cluster_id is not None, "the takeover has made a new cluster id"
        record = ClusterRecord(image.cluster_id, DirectoryRole.VOTER, started_alone=True)
        write_cluster_record(self.files, self.directory.path, record)


def take_over(
    store: Store, old: MetadataImage, me: Voter, random_id: bytes, choices: Choices | None = None
) -> MetadataImage:
    """Durably replace the Raft log by a snapshot of `old` with `me` as the only broker. Return the new
    image.
    """
    term = max(store.raft_log.term, old.controller_epoch) + 1
    image = taken_over(old, me, random_id, store.raft_log.last_index + 1, choices)
    store.raft_log.set_term(term, None)
    store.install(Snapshot(image.version, term, encode_snapshot(image)))
    return image


def end_takeover(files: Files, directory: DataDirectory) -> None:
    """At a start without `--alone`, clear the mark of an earlier takeover, so that a later `--alone` takes
    over again, and complete the import of a log that a crash has interrupted. Raises StorageFailed, OSError.
    """
    finish_import(files, directory)
    record = read_cluster_record(files, directory.path)
    if record is not None and record.started_alone:
        write_cluster_record(files, directory.path, replace(record, started_alone=False))
