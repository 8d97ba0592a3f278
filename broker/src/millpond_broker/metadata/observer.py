"""Receives the metadata on a broker that does not vote, from any voter (rule 44).

An observer follows one voter at a time. It switches to the next one if the stream breaks or falls silent, or
if the voter knows no leader. It applies the commands with the same `apply` as all brokers, so it does not
matter which voter sent them. Nothing is stored on disk: a broker cannot start without reaching a voter, and
every voter has all metadata.

`member_log` runs the observer. The voter's end of the stream is `observer_feed`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from millpond.wire.errors import NotADataDirectory, UnsupportedFormat
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.takeover import supersedes
from millpond_broker.core.metadata.apply import EMPTY, MetadataImage, apply
from millpond_broker.core.metadata.brokers import without_left_behind
from millpond_broker.metadata.command_codec import decode, decode_snapshot
from millpond_broker.metadata.observer_feed import PROGRESS_SECONDS, voter_addresses
from millpond_broker.observe.logs import event
from millpond_broker.peers.observer_messages import (
    Delta,
    FromVoter,
    Progress,
    Refused,
    SnapshotMessage,
    Subscribe,
)
from millpond_broker.peers.port import (
    PeerRefused,
    PeerStream,
    PeerStreams,
    PeerUnreachable,
    Purpose,
    StreamClosed,
)
from millpond_broker.peers.requests import OPEN_SECONDS_MAX, Target
from millpond_broker.storage.directory import DataDirectory

_log: Final = logging.getLogger(__name__)

SILENCE_SECONDS_MAX: Final = 3 * PROGRESS_SECONDS
"""How long a voter may be silent before another is tried. A voter reports its position every half second. The
limit is half of a broker's session, so that there is time to find another voter before the session ends.
"""
TRANSFER_SECONDS_MAX: Final = 10.0
"""How long a voter may be silent while it sends announced metadata, since an image may be large."""
LEADERLESS_SECONDS_MAX: Final = 1.5
"""How long a voter may know no leader. An election takes less, so the voter is probably cut off."""
NEXT_VOTER_BACKOFF: Final = Backoff.fixed(0.25)
"""The pause before the next voter is tried, if the previous one has sent nothing."""
REFUSED_SECONDS_MAX: Final = 3.0
"""How long a broker without metadata goes on asking voters after one has refused its identity."""
LOG_SECONDS: Final = 10.0
"""How often the log repeats which voters do not answer, unless that changes."""
SUPERSEDED: Final = (
    "another broker has taken its cluster over with --alone. To rejoin, move this directory away and start"
    " this broker with an empty one. Keep the old one if the takeover has not imported it with --with, since"
    " it may have records that the cluster lacks; millpond backup --data-dir reads those of a voter"
)


class Observer:
    """Streams metadata from one voter at a time, while enabled by `set_wanted`. `run` is its task."""

    def __init__(
        self,
        streams: PeerStreams,
        directory: DataDirectory,
        broker_id: int,
        configured: Mapping[int, str],
        *,
        cluster_id: bytes | None,
        on_update: Callable[[], None],
    ) -> None:
        """`configured` has the host:port of voters by id, which are used until the metadata have the
        addresses. `cluster_id` is the cluster of this data directory, or None. `on_update` is called after
        changes.
        """
        self.image: MetadataImage = EMPTY
        self.leader: int | None = None
        """The leader of the voters as far as the observed one knows."""
        self._streams = streams
        self._directory = directory
        self._broker_id = broker_id
        self._configured = dict(configured)
        self._cluster_id = cluster_id
        self._on_update = on_update
        self._wanted = asyncio.Event()
        self._stream: PeerStream | None = None
        self._reported_voters: dict[int, str] = {}  # voters that were named by a broker that does not vote
        self._leaderless_since: float | None = None  # since when the observed voter has known no leader
        self._refused_since: float | None = None  # when a voter first refused this broker's identity
        self._announced_version = 0  # the version that the voter has announced
        self._logged_failures: dict[str, str] = {}
        self._log_again_at = 0.0

    def set_wanted(self, *, wanted: bool) -> None:
        """Start or stop following a voter."""
        if wanted == self._wanted.is_set():
            return
        if wanted:
            self._wanted.set()
        else:
            self._wanted.clear()
            self.leader = None  # the value is no longer updated
            self.switch_source()

    def switch_source(self) -> None:
        """Follow another voter, because the current one is outdated."""
        if self._stream is not None:
            self._stream.close()

    def adopt_if_newer(self, image: MetadataImage) -> None:
        """Adopt a metadata image from another source, if it is newer than the observed one."""
        if image.version > self.image.version:
            self.image = image
            self._cluster_id = self._cluster_id or image.cluster_id

    async def run(self) -> None:
        """Follow voters until cancelled. Raises NotADataDirectory if the data directory belongs to another
        cluster, or if the broker id belongs to another directory; UnsupportedFormat.
        """
        turn = self._broker_id  # so that brokers begin with different voters
        failures: dict[str, str] = {}  # by voter: why it has sent nothing, since any voter last did
        while True:
            await self._wanted.wait()
            candidates = self._candidate_voters()
            if not candidates:
                self._log_unavailable_voters({"": "no voter is known"})
                await asyncio.sleep(NEXT_VOTER_BACKOFF.fixed_s)
                continue
            target = candidates[turn % len(candidates)]
            turn += 1
            began = asyncio.get_running_loop().time()
            failure = await self._follow(target)
            if failure is None:
                failures = {}
                # After a voter that has sent metadata for a while, the next one is tried at once.
                if asyncio.get_running_loop().time() - began < NEXT_VOTER_BACKOFF.fixed_s:
                    await asyncio.sleep(NEXT_VOTER_BACKOFF.fixed_s)
                continue
            failures[str(target.broker_id)] = failure
            if len(failures) >= len(candidates):
                self._log_unavailable_voters(failures)
            await asyncio.sleep(NEXT_VOTER_BACKOFF.fixed_s)

    def _candidate_voters(self) -> list[Target]:
        """Return the known voters, and the configured ones, some of which may have become voters."""
        configured = without_left_behind(self._configured, self.image)
        known = {**configured, **self._reported_voters, **dict(voter_addresses(self.image))}
        return [Target(key, address) for key, address in known.items() if key != self._broker_id]

    async def _follow(self, target: Target) -> str | None:
        """Follow a voter until another one is needed. Return the reason if it has sent nothing, else None."""
        try:
            stream = await self._streams.open(*target, Purpose.SUBSCRIPTION, OPEN_SECONDS_MAX)
        except PeerRefused as refused:
            if self.image is EMPTY:
                self._raise_unless_voter_may_lag(
                    f"broker {target.broker_id} refuses the connection: {refused}"
                )
            return str(refused)
        except PeerUnreachable as error:
            return str(error)
        self._stream = stream
        self._leaderless_since = None
        self._announced_version = 0
        has_served = False
        end_reason = "the stream broke"
        try:
            stream.send(Subscribe(self.image.version))
            while self._wanted.is_set():
                is_transferring = self.image.version < self._announced_version
                seconds_max = TRANSFER_SECONDS_MAX if is_transferring else SILENCE_SECONDS_MAX
                async with asyncio.timeout(seconds_max):
                    messages = await stream.receive()
                for message in messages:
                    if isinstance(message, Refused):
                        return self._handle_refusal(message)
                    if not self._apply_message(message):
                        return (
                            f"broker {target.broker_id} sent no continuation of version {self.image.version}"
                        )
                has_served = True
                self._on_update()
                if self._is_leaderless():
                    end_reason = "it knows no leader"
                    break
        except StreamClosed:
            pass
        except TimeoutError:
            end_reason = "it is silent"
        finally:
            self._stream = None
            stream.close()
        if self._wanted.is_set():
            event(_log, logging.INFO, "subscription_over", voter=target.broker_id, reason=end_reason)
        return None if has_served else end_reason

    def _apply_message(self, message: FromVoter) -> bool:
        """Apply a voter's message to the image. Return False if earlier commands are missing."""
        match message:
            case SnapshotMessage(version, data):
                try:
                    image = decode_snapshot(data)
                except ValueError as error:
                    raise UnsupportedFormat(what=f"an image of the metadata: {error}") from None
                self._check_cluster_id(image)
                if version > self.image.version:
                    self.image = image
            case Delta(after, entries):
                if after > self.image.version:
                    return False
                image = self.image
                for index, data in entries:
                    if index > image.version:
                        image, _ = apply(image, index, decode(data))
                self._check_cluster_id(image)
                self.image = image
            case Progress(version, leader):
                self._announced_version = version
                self.leader = leader
                if leader is not None:
                    self._leaderless_since = None
                elif self._leaderless_since is None:
                    self._leaderless_since = asyncio.get_running_loop().time()
        return True

    def _is_leaderless(self) -> bool:
        since = self._leaderless_since
        return since is not None and asyncio.get_running_loop().time() - since > LEADERLESS_SECONDS_MAX

    def _handle_refusal(self, refused: Refused) -> str:
        """Remember the voters that a refusal names, and return its reason. Raises NotADataDirectory."""
        if refused.for_good:
            self._raise_unless_voter_may_lag(refused.reason)
        self._reported_voters.update(refused.voters)
        return refused.reason

    def _raise_unless_voter_may_lag(self, reason: str) -> None:
        """Raise NotADataDirectory, because this broker's identity contradicts a voter's metadata.

        A broker without metadata first tries the other voters for `REFUSED_SECONDS_MAX`: the refusing voter
        may not know of its new disk yet (rule 46).
        """
        now = asyncio.get_running_loop().time()
        if self._refused_since is None:
            self._refused_since = now
        if self.image is not EMPTY or now - self._refused_since >= REFUSED_SECONDS_MAX:
            raise self._directory_error(reason) from None

    def _check_cluster_id(self, image: MetadataImage) -> None:
        """Refuse the metadata of another cluster. Following them would delete all partitions here."""
        if self._cluster_id is None:
            self._cluster_id = image.cluster_id
        if image.cluster_id and self._cluster_id and supersedes(image.cluster_id, self._cluster_id):
            raise self._directory_error(SUPERSEDED)
        if image.cluster_id != self._cluster_id:
            theirs = "none" if image.cluster_id is None else image.cluster_id.hex()
            ours = "none" if self._cluster_id is None else self._cluster_id.hex()
            raise self._directory_error(f"it belongs to cluster {ours}, but the voters to cluster {theirs}")

    def _directory_error(self, reason: str) -> NotADataDirectory:
        return NotADataDirectory(path=str(self._directory.path), reason=reason)

    def _log_unavailable_voters(self, failures: dict[str, str]) -> None:
        now = asyncio.get_running_loop().time()
        if failures == self._logged_failures and now < self._log_again_at:
            return
        self._logged_failures = dict(failures)
        self._log_again_at = now + LOG_SECONDS
        event(_log, logging.INFO, "no_voter_serves", brokers=failures)
