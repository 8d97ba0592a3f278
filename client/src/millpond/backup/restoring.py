"""Restores a snapshot to a cluster.

Topics are created with the setting `restoring`, which closes them to all other clients. They are opened once
everything is restored: records at their offsets, the positions of groups, queues and scheduled messages. An
interrupted restore continues when it is called again. `_replacing` removes unused topics that are in the way.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn

from crc32c import crc32c

from millpond._core.backup.companions import owners_first, owners_of
from millpond._core.backup.renaming import renamed
from millpond._core.backup.rights import HAS_WITHDRAWALS, IS_SECURED, RIGHTS, absent, without_moved
from millpond._core.backup.snapshot import (
    PAUSED_GROUPS,
    GroupPosition,
    PartitionCopy,
    Piece,
    Snapshot,
    TopicCopy,
)
from millpond._core.backup.succession import candidates, continues, left_behind
from millpond._transport.admin import erasures
from millpond._transport.admin import topics as admin
from millpond._transport.admin.groups import list_groups
from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup import restoring as calls
from millpond._transport.backup.calls import read_metadata, topic_of
from millpond._transport.backup.standby import requires_credentials
from millpond.backup import _replacing as replacing
from millpond.backup._beginnings import restore_beginnings
from millpond.backup._concurrency import run_bounded
from millpond.backup._group_repairs import restore_repairs
from millpond.backup._installing import create_topic, replay_requests, schedule_again
from millpond.backup._origins import complete_lineages
from millpond.backup.schemas import restore_schemas, stranger
from millpond.backup.store import Store
from millpond.backup.writing import Progress, Silent, read_snapshot, snapshots
from millpond.client import Client
from millpond.wire.as_dict import AsDict
from millpond.wire.errors import (
    CorruptBatch,
    GroupNotEmpty,
    InvalidRequest,
    NotADataDirectory,
    TopicExists,
    UnknownTopic,
    UnsupportedFormat,
)
from millpond.wire.names import check_topic_name
from millpond.wire.origins import request_for_copy
from millpond.wire.records.copied_batches import Part, nothing_in, parts_of
from millpond.wire.records.record import TopicPartition
from millpond.wire.schemas.framing import SCHEMAS_TOPIC

NAMED_MAX: Final = 10
"""The most topics named in an error, or rights in a note."""
CREATIONS_MAX: Final = 5
"""The most attempts to create a topic that running services create too."""


@dataclass(frozen=True, kw_only=True)
class Restored(AsDict):
    """The result of a restore: counts of what was restored, or would be in a dry run."""

    id: str
    """The snapshot's ID."""
    topics: int
    records: int
    groups: int
    queues: int
    scheduled: int
    """The number of scheduled messages."""
    notes: tuple[str, ...] = ()
    """Differences from the original, and anything else that the operator should know about."""
    missing: tuple[str, ...] = ()
    """Data that the snapshot lacks or the cluster rejected. If not empty, the restore is incomplete."""


@dataclass(frozen=True, kw_only=True)
class RestoredRights(AsDict):
    """The result of `restore_rights`."""

    id: str
    """The snapshot's ID."""
    added: tuple[str, ...]
    """The users, tokens, issuers, rules, members and quotas that were added, or would be in a dry run."""
    notes: tuple[str, ...] = ()
    """Anything else that the operator should know about, such as principals that were skipped."""


async def restore(
    client: Client,
    store: Store,
    *,
    snapshot: str | None = None,
    topics: Sequence[str] = (),
    as_name: str | None = None,
    overwrite: bool = False,
    dry_run: bool = False,
    progress: Progress | None = None,
) -> Restored:
    """Restore a snapshot, or some of its topics, to a cluster.

    If a restore is interrupted, call it again to resume. Afterwards, repeat each `admin.erase` that is later
    than the snapshot.

    An existing topic is replaced if it has never had a record and has no scheduled messages. While a topic is
    being replaced, its producers may get `UnknownTopic`.

    Users, tokens, issuers, rules and quotas are restored only with a whole snapshot, and only to a different
    cluster in which no access was ever revoked. They come from the latest snapshot, even if you restore an
    earlier one. In all other cases, use `restore_rights`.

    Nothing is restored if the cluster uses one of the snapshot's schema IDs for a different schema. Existing
    schema settings are kept, and a subject keeps its compatibility level even if the cluster has a different
    default.

    Args:
        client: A client with the `administer` permission on the cluster.
        store: A store from `opened`.
        snapshot: The ID of the snapshot. `None` uses the latest one that contains `topics`. If the store has
            snapshots of unrelated clusters, empty clusters are ignored; if several remain, you must pass an
            ID.
        topics: The topics to restore, with everything that belongs to them. Empty means the whole snapshot.
        as_name: A new name for the topic, if `topics` has exactly one. Groups that have members get no
            offsets in the copy.
        overwrite: Also replace existing topics that have messages. Those messages are lost. The original
            topic, or a copy of it, is never replaced.
        dry_run: Only verify that everything can be read, and report in `notes` what would block the restore.
        progress: An object that receives progress updates, through its methods `begin(records)` and
            `add(records, size_bytes)`.

    Raises:
        TopicExists: A topic exists and cannot be replaced.
        InvalidRequest: Existing topics cannot be replaced, a schema ID conflicts, `snapshot` is needed to
            choose between clusters, `as_name` is passed without exactly one topic, or the snapshot is of a
            secured cluster and this one does not require credentials.
        GroupNotEmpty: A group to be restored has members.
        UnknownTopic: One of `topics` is not in the snapshot.
        NotADataDirectory: The store has no snapshots, or none with the given ID.
        CorruptBatch: The backup is damaged.
        UnsupportedFormat: The backup was written by a later version.
        OSError: The store cannot be read.
    """
    if as_name is not None and len({*topics}) != 1:
        raise InvalidRequest(reason="exactly one topic can be restored under another name")
    found = await _require_snapshot_ids(store, snapshot)
    chosen, notes = await _last_snapshot_with_topics(store, [snapshot] if snapshot else found, topics)
    if (
        snapshot is None
        and not topics
        and chosen.choice
        and (whole := await _last_full_snapshot_id(store, found, chosen.cluster))
    ):
        only = ", ".join(chosen.choice)
        notes.append(f"the last snapshot was made only of {only}; the last of the whole cluster is {whole}")
    if as_name is not None:
        names = {old: as_name + old.removeprefix(topics[0]) for old in _select_topics(chosen, topics)}
        for name in names.values():
            check_topic_name(name)
        chosen = renamed(chosen, names)
        topics = [as_name]
    run = _RestoreRun(
        client, store, chosen, progress or Silent(), is_beside=as_name is not None, overwrites=overwrite
    )
    restored = await run.run(topics, is_dry=dry_run)
    if await _has_later_erasures(client, store, found[-1], chosen):
        notes.append(f"keys were erased after snapshot {chosen.id}, which may have them: repeat those erases")
    return replace(restored, notes=(*notes, *restored.notes))


async def restore_rights(
    client: Client, store: Store, *, snapshot: str | None = None, dry_run: bool = False
) -> RestoredRights:
    """Restore only a snapshot's users, tokens, issuers, rules, members and quotas.

    This also brings back access that was revoked or deleted after the snapshot. Existing users and tokens
    keep their secrets, and existing issuers keep their settings. Nothing is restored for a principal that has
    since moved to another tenant.

    Use this when `restore` skips permissions, which it does in these cases:

    - Only some topics are restored, or the target is the cluster that was backed up.
    - Access was ever revoked in the target cluster, or it was ever a standby or drained.
    - A later snapshot is damaged, or is of another cluster that may have revoked permissions.

    Args:
        client: A client with the `administer` permission on the cluster.
        store: A store from `opened`.
        snapshot: The ID of the snapshot. `None` uses the latest.
        dry_run: Only list what would be added.

    Raises:
        InvalidRequest: The store has snapshots of several unrelated clusters, and `snapshot` is `None`; or
            the snapshot is of a secured cluster and this one does not require credentials.
        NotADataDirectory: The store has no snapshots, or none with the given ID.
        CorruptBatch: The backup is damaged.
        UnsupportedFormat: The backup was written by a later version.
        OSError: The store cannot be read.
    """
    found = await _require_snapshot_ids(store, snapshot)
    chosen, notes = await _last_snapshot_with_topics(store, [snapshot] if snapshot else found, ())
    await _check_secured(client, chosen)
    connection = client.connection
    present = await read_metadata(connection, connection.deadline(None))
    rights, moved = without_moved(chosen.requests, present.requests)
    added = absent(rights, present.requests, _now_ms())
    notes += _notes_on_moved_principals(moved)
    if not dry_run:
        notes += await replay_requests(connection, rights, RIGHTS, _now_ms())
        present = await read_metadata(connection, connection.deadline(None))
        refused = {*absent(rights, present.requests, _now_ms())}
        added = [name for name in added if name not in refused]
    return RestoredRights(id=chosen.id, added=tuple(added), notes=tuple(notes))


async def _has_later_erasures(client: Client, store: Store, last_id: str, snapshot: Snapshot) -> bool:
    """Whether the snapshot's cluster, or else the store's last snapshot, shows a later erasure (rule E6)."""
    if client.connection.view.cluster_id.hex() == snapshot.cluster:
        return (await erasures.of_cluster(client.connection)).last > snapshot.last_erasure
    with suppress(CorruptBatch, UnsupportedFormat):
        last = await read_snapshot(store, last_id)
        return last.cluster == snapshot.cluster and last.last_erasure > snapshot.last_erasure
    return False


async def _check_secured(client: Client, snapshot: Snapshot) -> None:
    """Raise InvalidRequest if the cluster would give everybody the data of a secured one."""
    if snapshot.requests.get(IS_SECURED) and not await requires_credentials(client.connection):
        raise InvalidRequest(
            reason=f"snapshot {snapshot.id} is of a cluster that requires credentials, but this one does not,"
            " so anyone could read the data. Set security.required in its brokers, or start it with"
            " `millpond up --secure`"
        )


async def _require_snapshot_ids(store: Store, snapshot: str | None) -> list[str]:
    found = await snapshots(store)
    if not found or snapshot not in (None, *found):
        wanted = "a snapshot" if snapshot is None else f"the snapshot {snapshot}; --list has the whole ids"
        raise NotADataDirectory(path=store.where, reason=f"it does not have {wanted}")
    return found


def _notes_on_moved_principals(names: Sequence[str]) -> list[str]:
    return (
        [f"no access is restored for those who are in another tenant now: {_name_list(names)}"]
        if names
        else []
    )


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _name_list(names: Sequence[str]) -> str:
    return ", ".join(names[:NAMED_MAX]) + (" and others" if len(names) > NAMED_MAX else "")


async def _last_snapshot_with_topics(
    store: Store, ids: Sequence[str], topics: Sequence[str]
) -> tuple[Snapshot, list[str]]:
    """Return the last snapshot that has all the topics, or else the last of all; and notes on that choice.

    Users ask for a topic after it was deleted, when later snapshots may have been made without it. Raises
    InvalidRequest if it is not clear which cluster is meant.
    """
    last = await read_snapshot(store, ids[-1])
    lasts: dict[str, Snapshot] = {}
    for name in reversed(ids):
        try:
            snapshot = last if name == ids[-1] else await read_snapshot(store, name)
        except (CorruptBatch, UnsupportedFormat):
            if not lasts:  # it may be the one that is wanted
                raise
            continue
        if snapshot.topics.keys() >= {*topics}:
            lasts.setdefault(snapshot.cluster, snapshot)
    chosen, *others = candidates([*lasts.values()], topics) or [last]
    if others:
        choices = "; ".join(
            f"{each.id} of cluster {each.cluster}, with {each.records:,} records"
            for each in (chosen, *others)[:NAMED_MAX]
        )
        raise InvalidRequest(
            reason=f"{store.where} has snapshots of several clusters, so choose one with --snapshot."
            f" The last of each: {choices}"
        )
    notes = []
    if missing := [name for name in topics if name not in last.topics and chosen is not last]:
        notes.append(f"the last snapshot does not have {missing[0]}; this is from {chosen.id}")
    elif chosen is not last:
        notes.append(f"the last snapshot is of another cluster, and has no records; this is from {chosen.id}")
    if not topics and not chosen.choice:
        notes += [
            f"{other.id} of an earlier cluster has topics that are not restored: {_name_list(names)}"
            for other in lasts.values()
            if other.id < chosen.id and (names := left_behind(other, chosen))
        ]
    return chosen, notes


async def _last_full_snapshot_id(store: Store, ids: Sequence[str], cluster: str) -> str | None:
    """Return the id of a cluster's latest readable snapshot that covers all topics, or None."""
    for name in reversed(ids):
        with suppress(CorruptBatch, UnsupportedFormat):
            snapshot = await read_snapshot(store, name)
            if snapshot.cluster == cluster and not snapshot.choice:
                return name
    return None


def _select_topics(snapshot: Snapshot, names: Sequence[str]) -> dict[str, TopicCopy]:
    """The named topics with their companions, or all topics. Each comes after its owner."""
    found = snapshot.topics
    if missing := [name for name in names if name not in found]:
        raise UnknownTopic(topic=missing[0])
    ids = {name: topic.id for name, topic in found.items()}
    return {
        name: found[name]
        for name in owners_first(found)
        if not names or any(owner in names for owner in (name, *owners_of(ids, name)))
    }


def _refuse_used_topics(names: Sequence[str]) -> NoReturn:
    """Raise InvalidRequest, with advice for topics that are in the way and have had messages."""
    raise InvalidRequest(
        reason=f"topics that have had messages exist already: {_name_list(names)}. Running workers"
        " and gateways write to theirs by themselves. Save what you need of these messages, and then"
        " restore with --overwrite, which deletes them. Or choose other topics with --topic"
    )


def _marker_from_text(name: str) -> str:
    """Return a value for the setting `restoring`: a positive number that is derived from a text."""
    return str(int.from_bytes(hashlib.blake2b(name.encode(), digest_size=6).digest()) + 1)


class _RestoreRun:
    """One run of `restore`: creates the topics of a snapshot, fills them, and opens them to clients."""

    def __init__(
        self,
        client: Client,
        store: Store,
        snapshot: Snapshot,
        progress: Progress,
        *,
        is_beside: bool,
        overwrites: bool,
    ) -> None:
        """`is_beside`: a topic is restored under another name, while the original may still be in use."""
        self._is_beside = is_beside
        self._overwrites = overwrites
        self._client = client
        self._connection = client.connection
        self._store = store
        self._snapshot = snapshot
        self._progress = progress
        self._topics: dict[str, TopicCopy] = {}
        self._notes: list[str] = []
        self._missing: list[str] = []
        self._replaced: set[str] = set()
        """The unused topics that are in the way."""
        self._epochs: dict[TopicPartition, int | None] = {}
        """The leader epoch at the end of each partition that is filled."""

    def _restoring_marker(self, topic: TopicCopy) -> str:
        """The value of `restoring`, by which later runs recognise topics that this snapshot began to fill."""
        name = f"{self._snapshot.cluster} {self._snapshot.id} {self._snapshot.created_ms} {topic.id}"
        return _marker_from_text(name)

    def _all_filled_marker(self) -> str:
        """The value of `restoring` that the last topic gets once all topics are filled, and only have to be
        opened.
        """
        return _marker_from_text(" ".join(map(self._restoring_marker, self._topics.values())))

    async def run(self, topics: Sequence[str], *, is_dry: bool) -> Restored:
        snapshot = self._snapshot
        self._topics = _select_topics(snapshot, topics)
        self._missing = [gap.text for gap in snapshot.missing if gap.topic in ("", *self._topics)]
        positions = {
            group: found
            for group, its in snapshot.groups.items()
            if (found := [each for each in its if each.topic in self._topics])
        }
        queues = [each for each in snapshot.queues if each.topic in self._topics]
        is_filled = self._are_topics_filled()
        try:
            await _check_secured(self._client, snapshot)
            if not is_filled:
                await self._check_topics(is_dry=is_dry)
                await self._check_groups(positions)
                await self._check_schemas(topics)
        except (GroupNotEmpty, InvalidRequest, TopicExists) as error:
            if not is_dry:
                raise
            self._notes.append(f"it could not be restored to this cluster now: {error}")
        copies = {
            TopicPartition(name, number): copy
            for name, topic in self._topics.items()
            for number, copy in enumerate(topic.partitions)
        }
        records = sum(copy.end - copy.log_start for copy in copies.values())
        self._progress.begin(records)
        if is_dry:
            await run_bounded(self._verify_partition, copies.values())
        elif not is_filled:
            paused = await self._groups_to_pause(positions if topics else None)
            await self._create_topics()
            # Positions are stored before the records, while the groups have no members. See `_add_epochs`.
            for group, its in positions.items():
                await calls.set_positions(self._connection, group, its, {})
            # Likewise the pauses, since a run after an interruption finds these groups present.
            await restore_repairs(self._connection, snapshot, (), (), paused)
            await run_bounded(lambda key: self._fill_partition(key, copies[key]), copies)
            await self._add_epochs(positions)
            if not topics:
                self._notes += await restore_beginnings(self._connection, snapshot)
            self._missing += await restore_repairs(
                self._connection, snapshot, self._topics, positions, paused
            )
            self._notes += await complete_lineages(self._connection, self._topics, self._epochs)
            settings = [each for each in snapshot.requests.get("queues", ()) if each["topic"] in self._topics]
            self._notes += await replay_requests(
                self._connection, {"queues": settings}, ["queues"], _now_ms()
            )
            await run_bounded(lambda each: calls.set_progress(self._connection, each), queues)
            refusals = await restore_schemas(
                self._client.admin, snapshot.requests, self._topics if topics else ()
            )
            self._missing += [f"a schema was refused: {refusal}" for refusal in refusals]
        if self._replaced:
            which = "topics" if self._overwrites else "topics without messages"
            self._notes.append(
                f"{which} {'would be' if is_dry else 'were'} replaced, with their settings"
                f" and queues: {_name_list(sorted(self._replaced))}"
            )
        if is_filled:
            self._notes.append(
                "an earlier run has filled the topics; see its output for the scheduled messages"
            )
        scheduled = 0 if is_filled else await self._restore_scheduled(is_dry=is_dry)
        if not topics and not is_filled:
            await self._restore_rights_and_defaults(is_dry=is_dry)
        if not is_dry:
            await self._open_topics()
        return Restored(
            id=snapshot.id,
            topics=len(self._topics),
            records=records,
            groups=len(positions),
            queues=len({(each.topic, each.group) for each in queues}),
            scheduled=scheduled,
            notes=tuple(self._notes),
            missing=tuple(self._missing),
        )

    def _are_topics_filled(self) -> bool:
        """Whether an earlier run has filled all topics, and was interrupted while it opened them."""
        known = self._connection.view.topics
        marks = [known[name].config.get("restoring") if name in known else None for name in self._topics]
        return marks[-1:] == [self._all_filled_marker()] and None not in marks

    async def _groups_to_pause(self, restored: Collection[str] | None) -> list[str]:
        """Return the snapshot's paused groups, of all or only these. A group that has lived on since the
        snapshot is left as it is.
        """
        connection, snapshot = self._connection, self._snapshot
        paused = [it for it in snapshot.requests.get(PAUSED_GROUPS, ()) if restored is None or it in restored]
        if paused and (self._is_beside or connection.view.cluster_id.hex() == snapshot.cluster):
            present = {
                it.group for it in await list_groups(connection, connection.deadline(None), whole=True)
            }
            paused = [it for it in paused if it not in present]
        if paused:
            self._notes.append(f"these groups wait for `millpond group resume`: {_name_list(paused)}")
        return paused

    async def _add_epochs(self, positions: Mapping[str, Sequence[GroupPosition]]) -> None:
        """Store the positions again, with the leader epochs that their records now have (rule 3).

        They were first stored before the records, because a group may get members during the restore, and
        then its positions cannot be changed. Such a group keeps its positions without epochs.
        """
        for group, its in positions.items():
            with suppress(GroupNotEmpty):
                await calls.set_positions(self._connection, group, its, self._epochs)

    async def _open_topics(self) -> None:
        """Open the topics to clients by unsetting `restoring`. Until that is done, the last topic's marker
        tells a later run that the open topics belong to this restore.
        """
        alter = self._client.admin.alter_topic
        # A companion that a client has created meanwhile has inherited the setting.
        for name in replacing.with_companions(self._client, self._topics):
            if name not in self._topics and self._marker_of(name) != "0":
                await alter(name, unset=["restoring"])
        for last in [*self._topics][-1:]:
            await alter(last, config={"restoring": self._all_filled_marker()})
        for name in self._topics:
            await alter(name, unset=["restoring"])

    # --- checks ---------------------------------------------------------------------------------------

    def _marker_of(self, name: str) -> str:
        return topic_of(self._connection, name).config.get("restoring", "0")

    def _topics_in_the_way(self, names: Collection[str]) -> list[str]:
        """Those of these topics that exist, with their companions, unless this restore has created them."""
        ours = {self._restoring_marker(topic) for topic in self._topics.values()}
        found = replacing.with_companions(self._client, names)
        return [name for name in found if self._marker_of(name) not in ours]

    async def _check_topics(self, *, is_dry: bool) -> None:
        """Raise if a topic that cannot be replaced blocks the restore."""
        await catch_up(self._connection, self._connection.deadline(None))
        there = self._topics_in_the_way(self._topics)
        if not is_dry:
            await replacing.reopen(self._client, there)  # after an interruption
        open_topics = [name for name in there if not replacing.is_closed(self._client, name)]
        if half := [name for name in open_topics if self._marker_of(name) != "0"]:
            reason = f"{half[0]} has a part of another snapshot: restore that one, or delete the topic"
            raise InvalidRequest(reason=reason)
        used = [name for name in open_topics if not await replacing.is_unused(self._client, name)]
        own = [name for name in used if name in self._topics and self._has_own(name)]
        if own or (used and not self._overwrites):
            if len({*there} & self._topics.keys()) == 1 and used[0] in self._topics:
                raise TopicExists(topic=used[0])
            if own:
                raise InvalidRequest(
                    reason=f"the originals, or restored copies, exist already: {_name_list(own)}. So they"
                    " need no restore. Only to go back to the snapshot, run `millpond topic delete`"
                    " first; --topic with --as puts a copy beside one"
                )
            _refuse_used_topics(used)
        self._replaced.update(there)

    def _has_own(self, name: str) -> bool:
        """Whether the cluster's topic of this name is the snapshot's, or continues it."""
        present = topic_of(self._connection, name)
        return continues(present.topic_id, present.config, self._topics[name])

    async def _check_groups(self, positions: dict[str, list[GroupPosition]]) -> None:
        """Raise if a group with members blocks the restore. In a restore under another name, such groups are
        removed from `positions` instead.
        """
        for listing in await list_groups(self._connection, self._connection.deadline(None)):
            if listing.group in positions and listing.members:
                if not self._is_beside:
                    raise GroupNotEmpty(group=listing.group, members=f"{listing.members} of them")
                del positions[listing.group]
                self._notes.append(
                    f"the group {listing.group!r} has members, and gets no offsets in the new topic"
                )

    async def _check_schemas(self, topics: Sequence[str]) -> None:
        if SCHEMAS_TOPIC in self._connection.view.topics:
            chosen = self._topics if topics else ()
            found = await stranger(self._client.admin, self._snapshot.requests, chosen)
            if found is not None:
                raise InvalidRequest(reason=found)

    async def _verify_partition(self, copy: PartitionCopy) -> None:
        """Read all pieces of a partition, and verify their checksums."""
        for piece in copy.pieces:
            data = await self._read_piece(piece)
            for part in parts_of(data, piece.start):
                self._progress.add(part.end - part.start, len(part.data))

    async def _read_piece(self, piece: Piece) -> bytes:
        """Read and verify a piece. Raises CorruptBatch, which names the file."""
        try:
            data = await self._store.read(piece.file, piece.at, piece.size)
        except FileNotFoundError:
            raise CorruptBatch(reason=f"{self._store.where} has lost its file {piece.file}") from None
        if len(data) != piece.size or crc32c(data) != piece.crc:
            advice = "move it away, so that the next backup copies again what the cluster still has"
            raise CorruptBatch(reason=f"{piece.file} in {self._store.where} is damaged; {advice}")
        return data

    # --- topics and records ---------------------------------------------------------------------------

    async def _create_topics(self) -> None:
        await self._close_unused(self._topics)
        for name in self._topics:
            for attempts_left in reversed(range(CREATIONS_MAX)):
                try:
                    await self._create_topic(name)
                    break
                except TopicExists:  # a running service was faster
                    if not attempts_left:
                        raise
                    await catch_up(self._connection, self._connection.deadline(None))

    async def _close_unused(self, names: Collection[str]) -> None:
        """Close all topics that are in the way of these, or none. Raises if one has got a message."""
        there = self._topics_in_the_way(names)
        for name in there:
            if self._overwrites:
                await replacing.close(self._client, name)
            is_closed = replacing.is_closed(self._client, name)
            if not is_closed and not await replacing.close_if_unused(self._client, name):
                await replacing.reopen(self._client, self._topics_in_the_way(self._topics))
                _refuse_used_topics([name])
        self._replaced.update(there)

    async def _create_topic(self, name: str) -> None:
        """Create a topic, in the place of an unused one if need be."""
        if name in self._topics_in_the_way([name]):
            await self._close_unused([name])
            await self._client.admin.delete_topic(name)
        elif name in self._connection.view.topics:
            return  # from an earlier run
        ids = {each: topic.id for each, topic in self._snapshot.topics.items()}
        request = self._request_for(name)
        marker = self._restoring_marker(self._topics[name])
        request["config"] = {**request.get("config", {}), "restoring": marker}
        owner = next(owners_of(ids, name), None)
        owner_request = None if owner is None else self._request_for(owner)
        self._notes += await create_topic(self._connection, request, owner_request)

    def _request_for(self, name: str) -> dict[str, Any]:
        """Return the request for a topic of the snapshot, with notes that name its origin (rule M6)."""
        topic = self._topics[name]
        request = {**topic.request, "name": name}
        return request_for_copy(bytes.fromhex(topic.id), request)

    async def _fill_partition(self, key: TopicPartition, copy: PartitionCopy) -> None:
        """Append the records that a partition still lacks. A fail-over can move its log end back."""
        connection = self._connection
        begins_at = copy.pieces[0].start if copy.pieces else copy.end
        # No log ends at -1, so this appends nothing, and only returns the log's bounds.
        bounds = await calls.append(connection, key, -1, b"")
        while bounds.log_end < copy.end:
            if bounds.log_end == bounds.log_start < begins_at:
                bounds = await calls.begin(connection, key, begins_at)
                continue
            piece = next((piece for piece in copy.pieces if piece.end > bounds.log_end), None)
            parts = (
                nothing_in(bounds.log_end, copy.end)
                if piece is None
                else parts_of(await self._read_piece(piece), bounds.log_end, {*self._snapshot.left_out})
            )
            bounds = await self._append(key, bounds, parts)
        self._epochs[key] = bounds.leader_epoch
        if bounds.log_start < copy.log_start:
            topic = connection.view.topics[key.topic]
            await admin.trim_topic(
                connection, topic, {key.partition: copy.log_start}, connection.deadline(None)
            )

    async def _append(self, key: TopicPartition, bounds: calls.Bounds, parts: Iterator[Part]) -> calls.Bounds:
        for part in parts:
            after = await calls.append(self._connection, key, bounds.log_end, part.data)
            self._progress.add(max(0, after.log_end - bounds.log_end), len(part.data))
            bounds = after
            if bounds.log_end != part.end:
                break  # a new leader has fewer records, or an unanswered attempt was carried out
        return bounds

    # --- the rest -------------------------------------------------------------------------------------

    async def _restore_scheduled(self, *, is_dry: bool) -> int:
        """Schedule the snapshot's scheduled messages again. Return how many."""
        pages = [(piece.start, await self._read_piece(piece)) for piece in self._snapshot.scheduled]
        ids = {name: topic.id for name, topic in self._topics.items()}
        count, missing = await schedule_again(self._connection, self._snapshot.id, ids, pages, is_dry=is_dry)
        self._missing += missing
        return count

    async def _restore_rights_and_defaults(self, *, is_dry: bool) -> None:
        """Restore queue defaults and access rights, except rights that may have been revoked since."""
        connection = self._connection
        snapshot = self._snapshot
        present = await read_metadata(connection, connection.deadline(None))
        rights: Mapping[str, Any] = {}
        # Rights are restored only to another cluster, and only if no access was ever withdrawn there.
        if present.cluster.hex() != snapshot.cluster and not present.has_withdrawals:
            rights = await self._last_rights()
        kept = {kind: [*rights.get(kind, ()), *present.requests.get(kind, ())] for kind in RIGHTS}
        if left := absent(snapshot.requests, kept, _now_ms()):
            self._notes.append(
                f"not restored, because they may have been withdrawn since the snapshot: {_name_list(left)};"
                " `millpond restore --rights` brings them back"
            )
        rights, moved = without_moved(rights, present.requests)
        self._notes += _notes_on_moved_principals(moved)
        if not is_dry:
            self._notes += await replay_requests(
                self._connection, snapshot.requests, ["queue_defaults"], _now_ms()
            )
            self._notes += await replay_requests(self._connection, rights, RIGHTS, _now_ms())

    async def _last_rights(self) -> Mapping[str, Any]:
        """Return the rights of the cluster's last snapshot, which lack what it has withdrawn meanwhile.

        Returns none if a later snapshot is damaged, or is of another cluster that may have withdrawn some.
        """
        for name in reversed(await snapshots(self._store)):
            try:
                last = await read_snapshot(self._store, name)
            except (CorruptBatch, UnsupportedFormat):
                break
            if last.cluster == self._snapshot.cluster:
                return last.requests
            if last.requests.get(HAS_WITHDRAWALS, True):
                break
        return {}
