"""How an output lies in the keys of its job's partition.

The *head* has the latest lines, and lists the *chunks* that have the earlier ones. It is a key of its own
while the job is unfinished, so that a write changes neither the job's record nor wakes those who wait for
its result. When the job ends, a small output moves into that record, and takes no key.

Only `owner.output` writes these keys, and `reading` reads them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import Raw, Struct, json

from millpond._jobs.output.encoding import Cursor

OUTPUT: Final = "output:"
"""The prefix of the keys of heads."""
CHUNK: Final = "lines:"
"""The prefix of the keys of chunks."""


class Chunk(Struct, frozen=True):
    """Names a key whose value is a JSON array of lines. A merge appends to that value, or deletes the key."""

    name: str
    start: Cursor
    size_bytes: int

    @property
    def key(self) -> str:
        return CHUNK + self.name


class Output(Struct, frozen=True, omit_defaults=True):
    """The head of an output. A job's record has one too, which counts unless the head's own key exists."""

    name: str
    start: Cursor
    """Where `lines` begin."""
    lines: tuple[Raw, ...] = ()
    chunks: tuple[Chunk, ...] = ()
    is_whole: bool = False
    """In a job's record: whether this is all of the output, so that the head has no key."""
    job: str = ""
    writer: str = ""
    """The id of the delivery that has appended last."""
    unfinished: tuple[int, ...] = ()
    """The parts outside steps that this delivery has not finished."""
    remove_ms: int | None = None
    """Set once the job has ended: when its record may be gone, so that the output can go too."""

    @property
    def key(self) -> str:
        return OUTPUT + self.name

    @property
    def length(self) -> int:
        """How many lines the output has."""
        return self.start.position + len(self.lines)


decode_output: Final[Callable[[bytes], Output]] = json.Decoder(Output).decode
decode_lines: Final[Callable[[bytes], tuple[Raw, ...]]] = json.Decoder(tuple[Raw, ...]).decode
"""Both raise ValueError."""
