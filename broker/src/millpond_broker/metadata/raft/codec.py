"""Encodes and decodes the messages between voters, for `voter`.

Decoding validates them, because a peer may have another version or be faulty.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from google.protobuf.message import DecodeError

from millpond_broker.core.metadata.brokers import TEXT_CHARACTERS_MAX
from millpond_broker.metadata.command_codec import COMMAND_BYTES_MAX
from millpond_broker.metadata.raft.messages import (
    Address,
    Appended,
    AppendEntries,
    InstallSnapshot,
    Message,
    NewerTerm,
    PreVote,
    PreVoted,
    RequestVote,
    TimeoutNow,
    Vote,
)
from millpond_broker.metadata.raft_log import Entry, EntryKind
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.v1 import raft_pb2 as pb

NUMBER_END: Final = 1 << 62
"""The exclusive limit for terms and indexes, which is never reached, and avoids overflows on disk."""


class BadMessage(ValueError):
    """The bytes are not a valid message. Nothing was changed."""


def encode(message: Message) -> bytes:
    """Encode a message."""
    made = pb.RaftMessage(term=message.term)
    match message:
        case AppendEntries():
            made.append.CopyFrom(
                pb.AppendEntries(
                    commit_index=message.commit_index,
                    previous_index=message.previous_index,
                    previous_term=message.previous_term,
                    entries=[
                        pb.RaftEntry(term=entry.term, kind=entry.kind, data=entry.data)
                        for entry in message.entries
                    ],
                )
            )
        case Appended():
            made.appended.CopyFrom(pb.Appended(next_index=message.next_index, success=message.success))
        case RequestVote():
            made.request_vote.CopyFrom(
                pb.RequestVote(last_index=message.last_index, last_term=message.last_term)
            )
        case Vote():
            made.vote.SetInParent()
        case InstallSnapshot(snapshot=snapshot):
            made.snapshot.CopyFrom(
                pb.InstallSnapshot(
                    last_index=snapshot.last_index,
                    last_term=snapshot.last_term,
                    crc32c=message.checksum,
                    data=snapshot.data,
                )
            )
        case PreVote():
            made.pre_vote.CopyFrom(pb.RequestVote(last_index=message.last_index, last_term=message.last_term))
        case PreVoted():
            made.pre_voted.CopyFrom(pb.PreVoted(granted=message.granted, asked_term=message.asked_term))
        case NewerTerm():
            made.newer_term.SetInParent()
        case TimeoutNow():
            made.timeout_now.SetInParent()
        case Address():
            made.address.CopyFrom(pb.Address(address=message.address))
    return made.SerializeToString()


def decode(data: bytes) -> Message:
    """Decode a message. Raises BadMessage."""
    made = pb.RaftMessage()
    try:
        made.ParseFromString(data)
    except DecodeError:
        raise BadMessage("not a valid message") from None
    term = made.term
    match made.WhichOneof("kind"):
        case "append":
            message: Message = _decode_append_entries(term, made.append)
        case "appended":
            message = Appended(term, made.appended.next_index, made.appended.success)
        case "request_vote":
            message = RequestVote(term, made.request_vote.last_index, made.request_vote.last_term)
        case "vote":
            message = Vote(term)
        case "snapshot":
            part = made.snapshot
            message = InstallSnapshot(term, Snapshot(part.last_index, part.last_term, part.data), part.crc32c)
        case "pre_vote":
            message = PreVote(term, made.pre_vote.last_index, made.pre_vote.last_term)
        case "pre_voted":
            message = PreVoted(term, made.pre_voted.granted, made.pre_voted.asked_term)
        case "newer_term":
            message = NewerTerm(term)
        case "timeout_now":
            message = TimeoutNow(term)
        case "address":
            message = Address(term, made.address.address)
            if not 0 < len(message.address) <= TEXT_CHARACTERS_MAX:
                raise BadMessage("an invalid address")
        case _:
            raise BadMessage("a message of an unknown kind")
    _check_numbers(message)
    return message


def _decode_append_entries(term: int, part: pb.AppendEntries) -> AppendEntries:
    entries = []
    last_term = part.previous_term
    for index, entry in enumerate(part.entries, start=part.previous_index + 1):
        if not last_term <= entry.term <= term:
            raise BadMessage("entries whose terms decrease or exceed the term of the message")
        if entry.kind not in EntryKind.__members__.values() or len(entry.data) > COMMAND_BYTES_MAX:
            raise BadMessage("an entry that is too large or of an unknown kind")
        last_term = entry.term
        entries.append(Entry(index, entry.term, EntryKind(entry.kind), entry.data))
    return AppendEntries(term, part.commit_index, part.previous_index, part.previous_term, tuple(entries))


def _check_numbers(message: Message) -> None:
    """Raise BadMessage if a term or an index is out of range."""
    numbers: Iterable[int]
    match message:
        case AppendEntries():
            numbers = (message.commit_index, message.previous_index, message.previous_term)
        case Appended():
            numbers = (message.next_index - 1,)  # it must be at least 1
        case RequestVote() | PreVote():
            numbers = (message.last_index, message.last_term)
        case InstallSnapshot(snapshot=snapshot):
            numbers = (snapshot.last_index - 1, snapshot.last_term)
        case PreVoted():
            numbers = (message.asked_term,)
        case _:
            numbers = ()
    if not all(0 <= number < NUMBER_END for number in (message.term, *numbers)):
        raise BadMessage("a term or an index outside the valid range")
