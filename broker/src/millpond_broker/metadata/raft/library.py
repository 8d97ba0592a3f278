"""PySyncObj, with some of its parts replaced. This is the only module that imports it.

The library decides on terms, votes, commits, and what to send to which voter. That code is not modified. The
parts that are faulty, or would communicate outside of the process, are replaced by name: the library's log
(its "journal"), its serializer, its transport, and how commands are accepted and applied.

Nothing is unpickled. Commands are bytes in our own format, and the features that would use pickle are not in
use: forwarded commands, partial transmissions, and the library's own membership changes.

Names that begin with `_SyncObj__` are private to the library. Therefore its version is asserted; for another
version, run the fuzz tests again (`tests/sim/raft`). docs/internals/pysyncobj.md lists its faults.

`voter` creates the `Library`, and shares it with `pre_vote`, `proposals` and `compaction`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Final, Protocol

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from millpond_broker.metadata.command_codec import COMMAND_BYTES_MAX
from millpond_broker.metadata.raft.log_view import LogView, Row, command_of, entry_of, kind_of
from millpond_broker.metadata.raft.messages import (
    Appended,
    AppendEntries,
    Message,
    RequestVote,
    TimeoutNow,
    Vote,
)
from millpond_broker.metadata.raft_log import EntryKind

assert VERSION == "0.3.17", f"hardened for pysyncobj 0.3.17, not {VERSION}"

# The library's pipe wakes a thread that waits in its poller. There is no such thread here, and each pipe
# would leak two descriptors.
pysyncobj.syncobj.PIPE_NOTIFIER_ENABLED = False

BATCH_BYTES: Final = 4 * COMMAND_BYTES_MAX
"""The limit for entries in one message. The library would split and pickle an entry that fills a whole
batch."""
AT_ONCE: Final = 0.0
NEVER: Final = float("inf")
"""Values of `Library.election_at`."""
# The library's numbers for a voter's role, and for the outcome of a callback.
_FOLLOWER = 0
_LEADER = 2
_SUCCESS: Final = 0

Settle = Callable[[bool], None]
"""Receives the outcome of a command: True once it is applied, False if another entry has replaced it."""


@dataclass(frozen=True, kw_only=True)
class Timing:
    """The timing of elections in seconds. `python -m bench.failover` measures its effect."""

    election_min: float = 0.5
    """A follower without contact to a leader for this long (up to `election_max`) asks whether it should
    start an election."""
    election_max: float = 1.0
    heartbeat: float = 0.1
    leader_fallback: float = 1.0
    """A leader without answers from a majority for this long resigns."""


def clock() -> float:
    """Return PySyncObj's monotonic time in seconds."""
    return float(pysyncobj.syncobj.monotonicTime())


class RaftHost(Protocol):
    """The callbacks through which PySyncObj sends messages and applies entries. `Voter` implements them."""

    def send(self, peer: int, message: Message) -> None:
        """Send a message once everything that it relies on is durable."""

    def send_snapshot(self, peer: int) -> None:
        """Send the snapshot to the peer."""

    def execute(self, index: int, kind: EntryKind, data: bytes) -> None:
        """Apply entry `index`, which is committed. All entries before it were applied."""

    def submit(self) -> None:
        """Append waiting commands, or refuse them."""

    def state_changed(self) -> None:
        """Called when the Raft role changes between follower, candidate and leader."""


class Library(SyncObj):  # type: ignore[misc]  # pysyncobj has no types
    """A PySyncObj Raft node whose log, transport and serializer are replaced. It must be used by one
    thread; `tick` drives it.
    """

    def __init__(
        self, broker_id: int, log: LogView, applied_index: int, *, timing: Timing, host: RaftHost
    ) -> None:
        self._host = host
        self._log = log
        settings = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,  # otherwise a command waits for the next heartbeat
            appendEntriesPeriod=timing.heartbeat,
            raftMinTimeout=timing.election_min,
            raftMaxTimeout=timing.election_max,
            connectionTimeout=timing.election_max,  # for the library's own transport, which is not used
            leaderFallbackTimeout=timing.leader_fallback,
            appendEntriesBatchSizeBytes=BATCH_BYTES,
            logCompactionMinEntries=10**9,  # `Voter` compacts
            logCompactionMinTime=10**9,
            useFork=False,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,  # `Voter` determines the voters by the log and the image
            onStateChanged=lambda _old, _new: host.state_changed(),
        )
        super().__init__(Node(broker_id), [], settings, transport=_Transport(host))
        raft_log = log.raft_log
        self._SyncObj__raftLog = log
        self._SyncObj__serializer = _NoSerializer(host)
        self._SyncObj__raftCurrentTerm = max(raft_log.term, raft_log.last_term)
        # If the log has entries of a later term than the stored one, the stored vote is of an old term.
        voted = raft_log.vote if raft_log.term >= raft_log.last_term else None
        self._SyncObj__votedForNodeId = None if voted is None else int(voted)
        self._SyncObj__raftCommitIndex = max(raft_log.commit_index, applied_index)
        self._SyncObj__raftLastApplied = applied_index
        self._SyncObj__leaderCommitIndex = None

    # --- state ------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def is_leader(self) -> bool:
        """Whether this voter considers itself the leader of `term`."""
        return bool(self._SyncObj__raftState == _LEADER)

    @property
    def leader(self) -> int | None:
        """The leader of `term` as far as this voter knows."""
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    @property
    def commit_index(self) -> int:
        """The index up to which entries are known to be committed."""
        return int(self._SyncObj__raftCommitIndex)

    @property
    def applied_index(self) -> int:
        """The index up to which entries were applied."""
        return int(self._SyncObj__raftLastApplied)

    @property
    def leads_since_index(self) -> int | None:
        """The index of the entry that began this voter's latest leadership."""
        index = self._SyncObj__noopIDx
        return None if index is None else int(index)

    @property
    def election_at(self) -> float:
        """When this voter starts an election, by its clock, unless it hears from a leader."""
        return float(self._SyncObj__raftElectionDeadline)

    @election_at.setter
    def election_at(self, at: float) -> None:
        self._SyncObj__raftElectionDeadline = at

    def heartbeat_at(self) -> float:
        """Return when a leader sends the next heartbeat."""
        return float(self._SyncObj__newAppendEntriesTime)

    @property
    def is_asked_to_take_over(self) -> bool:
        """Whether the leader has asked this voter to take over."""
        return bool(self._SyncObj__transferInProgress)

    def match_index(self, peer: int) -> int:
        """Return the index up to which the leader knows that the peer's log matches its own."""
        return int(self._SyncObj__raftMatchIndex.get(Node(peer), 0))

    def log_end(self) -> RequestVote:
        """Return the current term and the end of the log."""
        _, index, term = self._log[-1]
        return RequestVote(self.term, index, term)

    # --- actions ----------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Run one step of PySyncObj: start a due election, commit and apply entries, send heartbeats."""
        self.doTick(0.0)

    def deliver(self, peer: int, message: Message) -> None:
        """Process a message that has passed all guards."""
        self._SyncObj__onMessageReceived(Node(peer), _to_library(message))

    def deliver_heartbeat(self, peer: int, term: int, commit_index: int) -> None:
        """Process a leader's message as a heartbeat: take its term and commit index, and append nothing."""
        placeholder = {"type": "append_entries", "term": term, "commit_index": commit_index}
        self._SyncObj__onMessageReceived(Node(peer), placeholder)

    def adopt_term(self, term: int) -> None:
        """Become a follower in a newer term.

        The library has no call for that. So it gets a vote request in that term, with a log end for which no
        voter would vote.
        """
        request = {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        self._SyncObj__onMessageReceived(Node(0), request)

    def step_down(self) -> None:
        """Resign as the leader of this term."""
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(_FOLLOWER)

    def set_connected(self, peer: int, *, connected: bool) -> None:
        """Set whether messages can be sent to the peer."""
        if connected:
            self._SyncObj__onNodeConnected(Node(peer))
        else:
            self._SyncObj__onNodeDisconnected(Node(peer))

    def set_other_voters(self, others: Collection[int], now: float) -> None:
        """Replace the set of other voters in PySyncObj's cluster configuration."""
        before = {node.id for node in self._SyncObj__otherNodes}
        self._SyncObj__updateClusterConfiguration([Node(other) for other in sorted(others)])
        for other in sorted(set(others) - before):
            self._SyncObj__lastResponseTime[Node(other)] = now  # otherwise a leader would raise KeyError

    def append(self, kind: EntryKind, data: bytes, settle: Settle) -> int:
        """Append a command as the leader, and return its index. After StorageFull, it was not appended."""
        assert self.is_leader, "only a leader appends"
        _, last_index, _ = self._log[-1]
        index = last_index + 1
        self._log.add(command_of(kind, data), index, self.term)
        self._SyncObj__commandsWaitingCommit[index].append(
            (self.term, lambda _result, reason: settle(reason == _SUCCESS))
        )
        return index

    def send_entries(self) -> None:
        """Send appended entries without waiting for the next heartbeat."""
        self._SyncObj__sendAppendEntries()

    def send_again_from(self, peer: int, index: int) -> None:
        """Send entries from this index on again, because the earlier messages were dropped."""
        if Node(peer) in self._SyncObj__raftNextIndex:
            self._SyncObj__raftNextIndex[Node(peer)] = index

    def on_snapshot_installed(self, index: int) -> None:
        """Note that a snapshot has replaced the log and the state up to `index`."""
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = index
        waiting = self._SyncObj__commandsWaitingCommit  # has commands that will never be applied individually
        for covered in [waiting_index for waiting_index in waiting if waiting_index <= index]:
            del waiting[covered]

    def give_up_leadership(self) -> bool:
        """Ask the most advanced other voter to take over. Return False if it has not caught up."""
        refusals = []  # the library calls back at once
        self.transferLeadership(callback=lambda _result, reason: refusals.append(reason != _SUCCESS))
        return refusals == [False]

    # --- replaced parts of the library, under the names by which it calls them ----------------------------

    def _checkCommandsToApply(self) -> None:  # noqa: N802 - the library's name
        """Replace the library's queue, which forwards commands to the next leader and syncs for each one."""
        self._host.submit()

    def _SyncObj__getEntries(  # noqa: N802 - the library's name
        self,
        fromIDx: int | None,  # noqa: N803 - the library's name
        count: int | None = None,
        maxSizeBytes: int | None = None,  # noqa: N803 - the library's name
    ) -> list[Row]:
        return self._log.rows(fromIDx, count, maxSizeBytes)

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802 - the library's name
        self._host.execute(self.applied_index + 1, kind_of(command), command[1:])


class _NoSerializer:
    """Replaces the library's serializer: it never creates or loads snapshots, since `Voter` does."""

    def __init__(self, host: RaftHost) -> None:
        self._host = host

    def checkSerializing(self) -> tuple[int, None]:  # noqa: N802 - the library's name
        return 0, None  # not serializing

    def getTransmissionData(self, node: Node) -> tuple[bytes, bool, bool]:  # noqa: N802 - the library's name
        """Send the whole snapshot in one message, so that a broken link cannot leave it incomplete."""
        self._host.send_snapshot(node.id)
        return b"", True, True

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802 - the library's name
        """Do nothing: no snapshot is sent in several messages."""


class _Transport(Transport):  # type: ignore[misc]  # pysyncobj has no types
    """Replaces the library's transport. It is called only through `Library`."""

    def __init__(self, host: RaftHost) -> None:
        super().__init__(None, None, [])
        self._host = host

    ready = True

    def send(self, node: Node, message: dict[str, Any]) -> None:
        if "serialized" not in message:  # a snapshot, which `send_snapshot` has sent already
            self._host.send(node.id, _from_library(message))

    def addNode(self, _node: Node) -> None:  # noqa: N802 - the library's name
        """Do nothing: the voter manages the links."""

    def dropNode(self, _node: Node) -> None:  # noqa: N802 - the library's name
        """Do nothing: the voter manages the links."""

    def destroy(self) -> None:
        """Do nothing: there are no resources."""


def _from_library(message: dict[str, Any]) -> Message:
    """Convert a message of the library. Its acknowledgements have no term, which the voter adds."""
    match message["type"]:
        case "append_entries":
            assert "transmission" not in message, "every entry is smaller than a batch"
            assert message["prevLogIdx"] is not None, "entries always continue the log"
            return AppendEntries(
                message["term"],
                message["commit_index"],
                message["prevLogIdx"],
                message["prevLogTerm"],
                tuple(map(entry_of, message["entries"])),
            )
        case "next_node_idx":
            return Appended(0, message["next_node_idx"], message["success"])
        case "request_vote":
            return RequestVote(message["term"], message["last_log_index"], message["last_log_term"])
        case "response_vote":
            return Vote(message["term"])
        case "timeout_now":
            return TimeoutNow(message["term"])
        case other:
            raise AssertionError(f"the library sends no messages of type {other}")


def _to_library(message: Message) -> dict[str, Any]:
    match message:
        case AppendEntries():
            return {
                "type": "append_entries",
                "term": message.term,
                "commit_index": message.commit_index,
                "prevLogIdx": message.previous_index,
                "prevLogTerm": message.previous_term,
                "entries": [
                    (command_of(entry.kind, entry.data), entry.index, entry.term) for entry in message.entries
                ],
            }
        case Appended():
            # A refusal always contains the index from which to continue.
            return {
                "type": "next_node_idx",
                "next_node_idx": message.next_index,
                "reset": not message.success,
                "success": message.success,
            }
        case RequestVote():
            return {
                "type": "request_vote",
                "term": message.term,
                "last_log_index": message.last_index,
                "last_log_term": message.last_term,
            }
        case Vote():
            return {"type": "response_vote", "term": message.term}
        case TimeoutNow():
            return {"type": "timeout_now", "term": message.term}
        case other:
            raise AssertionError(f"the library does not know {type(other).__name__}")
