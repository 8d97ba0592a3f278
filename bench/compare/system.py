"""What a file of `systems/` provides: servers, and a client that is written as its users would write it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.compare.settings import Setting

TOGETHER: Final = 1_000
"""Records in one list, and those that a client without batches of its own has under way."""
QUIET_SECONDS: Final = 0.01
"""How long a reader waits for a list to fill."""

Parts = Iterable[list[bytes]]
KeyedParts = Iterable[tuple[Sequence[bytes], list[bytes]]]
"""Keys, and as many values."""
Writer = Callable[[Iterable[list[Any]]], None]
Note = Callable[[bytes], None]


class Skipped(Exception):
    """A system cannot be measured here, or not in this setting. The text says why."""


class Server(NamedTuple):
    """A system that runs."""

    address: dict[str, Any]
    """What its client has to know, as JSON."""
    version: str
    python_path: Sequence[str] = ()
    """Where its client's library is, if that is not the installed one."""
    metrics: Sequence[str] = ()
    """The addresses at which millpond's brokers serve their metrics."""
    is_direct: bool = False
    """Whether a measurement of writes must begin on direct connections."""


class Client:
    """One topic of a system.

    Beside the methods below, a client has as many of these coroutines as its system can do:

    - `create()` makes the topic.
    - `send(value)` returns when the record is acknowledged; `offer(value)` does not wait.
    - `send_each(parts)` makes a call for each record, `send_many(parts)` for each part if the system has
      such a call. Both return when all records are acknowledged.
    - `read()` and `read_columns()` yield lists of values from the first record on, empty ones while there are
      none.
    - `join(group)` returns when this member has its share; `read_share()` then yields it as `read` does.
    - `drain(count)` takes so many jobs, acknowledges each, and returns when that is stored.
    - `follow(note)` calls a function with each record as it comes; `handle(note)` also acknowledges each job.
      Both go on until they are cancelled.

    For keyed workloads:

    - `prime()` writes the value `0` to each partition, so that all leaders are known and connected.
    - `send_keyed(parts)`, `send_keyed_many(parts)` and `offer_keyed(key, value)` take keys with the values.
    - `follow_keyed(note)` follows all partitions from their ends.
    - `small_batches(value)` returns a function that sends one request.
    - `model_writer()` and `read_models(group)` are synchronous. The first returns a function that writes
      parts of `records.invoices`, and the second yields those records. `dict_writer()` is for
      `records.invoice_dicts`.
    """

    can_sync = True
    """False if its topics acknowledge records in memory, whatever the setting."""

    is_alone = True
    """False if other clients share its event loop, so that it must not block."""

    def __init__(self, address: dict[str, Any], topic: str, purpose: str, setting: Setting) -> None:
        self.address = address
        self.topic = topic
        self.purpose = purpose
        self.setting = setting

    async def open(self, *, is_prompt: bool) -> None:
        """Connect. `is_prompt`: for the least delay, and not for the most records."""

    async def warm(self) -> None:
        """Write until the connections are those of a producer that has run for a while."""

    async def close(self) -> None:
        """Send what is left, and end."""


class System(NamedTuple):
    """One system to compare: its servers and its client."""

    serve: Callable[[Path, Setting, ExitStack], Server]
    """Starts servers with their data in a directory. The stack ends them. Raises Skipped.

    Systems with the same function share their servers.
    """
    client: type[Client]
    needs_warming: bool = False
    """Whether it compiles itself while it runs, and so gets warm-up rounds."""
    can_be_slowed: bool = True
    """Whether it syncs through the C library (`slow_disk`)."""
