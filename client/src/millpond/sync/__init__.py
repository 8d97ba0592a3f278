"""The synchronous client: the asyncio client's methods, without `await`.

Start with `millpond.sync.connect`. Clients, producers and admin clients are thread-safe. A consumer belongs
to the thread that opened it.

All synchronous clients in a process share one event loop, which runs in a daemon thread
(`_runtime.loop_thread`) until the last client is closed. A sending thread adds its record to the batch
itself, under the producer's lock, so records are not handed between threads one by one.
"""

from typing import TYPE_CHECKING, Any

from millpond._platform.lazy import at_first_use

if TYPE_CHECKING:
    from millpond.sync.admin import Admin
    from millpond.sync.client import Client, connect
    from millpond.sync.consumer import Consumer
    from millpond.sync.producer import BoundTopic, Delivery, Producer
    from millpond.sync.table import Table
    from millpond.sync.transaction import Transaction
    from millpond.sync.worker import Worker

__all__ = [
    "Admin",
    "BoundTopic",
    "Client",
    "Consumer",
    "Delivery",
    "Producer",
    "Table",
    "Transaction",
    "Worker",
    "connect",
]

_AT_FIRST_USE = {
    "Admin": "millpond.sync.admin",
    "BoundTopic": "millpond.sync.producer",
    "Client": "millpond.sync.client",
    "Consumer": "millpond.sync.consumer",
    "Delivery": "millpond.sync.producer",
    "Producer": "millpond.sync.producer",
    "Table": "millpond.sync.table",
    "Transaction": "millpond.sync.transaction",
    "Worker": "millpond.sync.worker",
    "connect": "millpond.sync.client",
}
"""The module of each name. They are imported at first use, so that a process that imports this package and
never connects does not load gRPC.
"""


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # or a type checker would accept every misspelt name

    def __getattr__(name: str) -> Any:
        return at_first_use(__name__, name, _AT_FIRST_USE)
