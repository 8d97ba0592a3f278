"""The messages between a broker and its child processes: tagged structs, as one line of JSON each.

They go between `replication.cleaning_process` and `log_cleaner`, and between the two ends of
`schemas.checker`. The standard library writes and parses the JSON, because msgspec rejects lone surrogates,
which paths and the names in a schema may contain.
"""

from __future__ import annotations

import json
import os
from types import UnionType
from typing import Any

import msgspec


class ChildMessage(msgspec.Struct, tag=True, frozen=True):
    """A message that is one of several kinds. Its line names its class."""


def to_line(message: object) -> bytes:
    """Encode a message."""
    return json.dumps(msgspec.to_builtins(message, enc_hook=os.fspath)).encode() + b"\n"


def from_line(line: bytes, kinds: type | UnionType) -> Any:
    """Decode a line of `to_line`. `kinds` is the class of the message, or a union of the possible classes."""
    return msgspec.convert(json.loads(line), kinds, dec_hook=lambda path_class, text: path_class(text))
