"""What owners of jobs ask the leader of another partition, and the replies. Both travel as MessagePack.

`leader` and `lanes` make the requests, and `service` sends and serves them.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from msgspec import Struct, msgpack

from millpond._jobs.owner.commands import Sighting


class _Request(Struct, frozen=True, tag=str.lower):
    topic_id: bytes
    partition: int


class Decide(_Request, frozen=True):
    """Decide encoded commands. The reply is a list of encoded answers."""

    commands: list[bytes]


class Append(_Request, frozen=True):
    """Append a batch of messages. The reply is the offset of the first, in decimal digits."""

    batch: bytes
    passes_depth: bool


class Search(_Request, frozen=True):
    """Find a group's message by its key, and act on it. The reply is `Searched`."""

    group: str
    key: str
    action: Literal["find", "withdraw", "discard"]


class Searched(Struct, frozen=True):
    """What a partition has under a key, after the action."""

    sighting: Sighting | None = None
    is_cancelled: bool = False
    never_ran: bool = False
    has_letters: bool = False
    """Whether the topic has a dead-letter topic, which the asking broker may not have heard of yet."""
    log_start: int = 0
    """The partition's first offset, if nothing was found. A message below it was removed, and not lost."""


Request: TypeAlias = Decide | Append | Search

encode: Final = msgpack.Encoder().encode
decode_request: Final = msgpack.Decoder(Request).decode
decode_answers: Final = msgpack.Decoder(list[bytes]).decode
decode_searched: Final = msgpack.Decoder(Searched).decode
"""All three raise ValueError."""
