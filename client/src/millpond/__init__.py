"""millpond: a replicated message log with work queues and durable tasks.

Start with `millpond.connect` for asyncio, or `millpond.sync.connect` for synchronous code.

Importing this package loads only the standard library. The client and the embedded queue, which have
dependencies, are imported on first use.
"""

from typing import TYPE_CHECKING, Any

from millpond._platform.lazy import at_first_use
from millpond.wire.records.record import Headers, Record, TopicPartition

if TYPE_CHECKING:
    from millpond import errors as errors
    from millpond import sync as sync
    from millpond._core.consumer.arrow import ArrowRecords
    from millpond._core.consumer.record_batch import RecordBatch
    from millpond._core.tables.keys.entries import Entry, Write
    from millpond._serde.key_forms import Plain
    from millpond._serde.serdes import Serde, SerdeContext
    from millpond._serde.type_serdes import JsonUnion
    from millpond._serde.typed_json import Json
    from millpond.changes import Changes
    from millpond.client import Client, connect
    from millpond.consumer import Consumer
    from millpond.lazy_table import LazyTable
    from millpond.producer import Ack, Delivery, Producer, SendResult
    from millpond.runner import RemoteFailure, Runner
    from millpond.schedules import Scheduled
    from millpond.table import Table
    from millpond.transaction import Transaction
    from millpond.wire.durations import Backoff, Duration
    from millpond.wire.errors import MillpondError, VersionConflict
    from millpond.wire.keys import ABSENT
    from millpond.worker import Message, Worker

try:
    import _millpond_version  # the build writes it
except ModuleNotFoundError:  # a source tree that is not installed
    __version__: str = "0+unknown"
else:
    __version__ = _millpond_version.VERSION

__all__ = [
    "ABSENT",
    "Ack",
    "ArrowRecords",
    "Backoff",
    "Changes",
    "Client",
    "Consumer",
    "Delivery",
    "Duration",
    "Entry",
    "Headers",
    "Json",
    "JsonUnion",
    "LazyTable",
    "Message",
    "MillpondError",
    "Plain",
    "Producer",
    "Record",
    "RecordBatch",
    "RemoteFailure",
    "Runner",
    "Scheduled",
    "SendResult",
    "Serde",
    "SerdeContext",
    "Table",
    "TopicPartition",
    "Transaction",
    "VersionConflict",
    "Worker",
    "Write",
    "__version__",
    "connect",
]

_AT_FIRST_USE = {
    "ABSENT": "millpond.wire.keys",
    "Ack": "millpond.producer",
    "ArrowRecords": "millpond._core.consumer.arrow",
    "Backoff": "millpond.wire.durations",
    "Changes": "millpond.changes",
    "Client": "millpond.client",
    "Consumer": "millpond.consumer",
    "Delivery": "millpond.producer",
    "Duration": "millpond.wire.durations",
    "Json": "millpond._serde.typed_json",
    "JsonUnion": "millpond._serde.type_serdes",
    "Entry": "millpond._core.tables.keys.entries",
    "LazyTable": "millpond.lazy_table",
    "Message": "millpond.worker",
    "MillpondError": "millpond.wire.errors",
    "Plain": "millpond._serde.key_forms",
    "Producer": "millpond.producer",
    "RecordBatch": "millpond._core.consumer.record_batch",
    "RemoteFailure": "millpond.runner",
    "Runner": "millpond.runner",
    "Scheduled": "millpond.schedules",
    "SendResult": "millpond.producer",
    "Serde": "millpond._serde.serdes",
    "SerdeContext": "millpond._serde.serdes",
    "Table": "millpond.table",
    "Transaction": "millpond.transaction",
    "VersionConflict": "millpond.wire.errors",
    "Worker": "millpond.worker",
    "Write": "millpond._core.tables.keys.entries",
    "connect": "millpond.client",
}
"""The names that are imported at their first use, each with its module. Many need grpc and protobuf."""


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "errors", "sync"})


if not TYPE_CHECKING:  # hidden from type checkers, which would otherwise accept every misspelt name

    def __getattr__(name: str) -> Any:
        return at_first_use(__name__, name, _AT_FIRST_USE)
