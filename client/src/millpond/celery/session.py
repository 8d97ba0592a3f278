"""Opens the client that all kombu connections and result backends of one process share, at its first use.

There is one session for each process and `Address`. `transport` and `backend` get theirs from `session_of`.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

from millpond import errors
from millpond.celery.address import Address
from millpond.sync.client import Client, connect
from millpond.sync.lazy_table import LazyTable
from millpond.sync.producer import Producer
from millpond.wire.jobs import CELERY_CLIENT_ID
from millpond.wire.needs import Need

if TYPE_CHECKING:
    from millpond.celery._replies import Replies
    from millpond.celery.exchanges import TemporaryQueue

T = TypeVar("T")
Table: TypeAlias = LazyTable[bytes, bytes]

TEMPORARY_ERRORS: Final[tuple[type[errors.MillpondError], ...]] = (
    errors.DeliveryTimeout,
    *(error for error in errors.ERRORS.values() if error.retriable),
)
"""The errors of a cluster that is unreachable, or cannot take a call at the moment."""
TABLE_PARTITIONS: Final = {"bindings": 1, "results": 3}
TABLE_NEEDS: Final[dict[str, Need]] = {"bindings": "control", "results": "results"}
CLOSE_SECONDS: Final = 3.0
"""How long a process that ends waits for its last events. Everything else is durable when it is sent."""

log: Final = logging.getLogger("millpond.celery")

_sessions: dict[tuple[int, Address], CelerySession] = {}
"""By process id and address, so that a forked child neither uses nor closes its parent's sessions."""
_locals: dict[tuple[int, Address], LocalQueues] = {}


def _connect(address: Address, timeout: float) -> Client:
    return connect(
        address.bootstrap or None,
        client_id=CELERY_CLIENT_ID,
        timeout=timeout,
        token=None if address.user else address.secret or None,
        token_file=address.token_file,
        user=(address.user, address.secret) if address.user else None,
        tls=address.tls,
        ca=address.ca,
        certificate=address.certificate,
        key=address.key,
    )


class LocalQueues:
    """The queues that exist only in this process. Sessions that differ only in their timeout share them."""

    def __init__(self) -> None:
        self.temporary: Final[dict[str, TemporaryQueue]] = {}
        self.replies: Replies | None = None
        self.lock: Final = threading.Lock()
        """Held while `replies` is made."""


class CelerySession:
    """An open client with its producers and tables. It is thread-safe, and reconnects by itself."""

    def __init__(self, address: Address) -> None:
        self.address: Final = address
        self.client: Final = _connect(address, address.timeout)
        self.producer: Final = self.client.producer(delivery_timeout=address.timeout)
        self.local: Final = _locals.setdefault((os.getpid(), replace(address, timeout=0)), LocalQueues())
        self.temporary_queues: Final = self.local.temporary
        self._tables: Final[dict[str, Table]] = {
            name: self.client.table(f"{address.namespace}.{name}", lazy=True, need=need, immediate=True)
            for name, need in TABLE_NEEDS.items()
        }
        self._producers: Final[dict[Need, Producer[bytes, bytes]]] = {"new work": self.producer}

    def producer_for(self, need: Need) -> Producer[bytes, bytes]:
        """Return the producer for messages with this need (rule 73). It is opened at its first use."""
        if (producer := self._producers.get(need)) is None:
            opened = self.client.producer(delivery_timeout=self.address.timeout, need=need)
            if (producer := self._producers.setdefault(need, opened)) is not opened:
                opened.close()
        return producer

    def with_table(self, name: str, call: Callable[[Table], T]) -> T:
        """Call a function with the table "bindings" or "results", which is created if it is missing."""
        try:
            return call(self._tables[name])
        except errors.UnknownTopic:
            self.client.admin.create_topic(
                f"{self.address.namespace}.{name}",
                partitions=TABLE_PARTITIONS[name],
                config={"cleanup_policy": "compact", "key_index": "true"},
                exist_ok="unchecked",
            )
            return call(self._tables[name])


def session_of(address: Address) -> CelerySession:
    """Return this process's session for an address. Raises what `millpond.connect` raises."""
    key = os.getpid(), address
    if (session := _sessions.get(key)) is None:
        # Connect without a lock. With one, the threads would wait out an outage one after another.
        opened = CelerySession(address)
        if (session := _sessions.setdefault(key, opened)) is not opened:
            opened.client.close()
    return session


def reach(address: Address, timeout: float | None) -> None:
    """Check that the cluster answers within `timeout` seconds, and raise the error if it does not. The
    timeout of ordinary calls may be longer.
    """
    if (session := _sessions.get((os.getpid(), address))) is not None:
        session.client.admin.identify(timeout=timeout)
    else:
        with _connect(address, timeout or address.timeout):
            session_of(address)


def disconnect() -> None:
    """Close the millpond clients that Celery has opened in this process.

    New clients are opened on next use. This is called automatically when the process exits.
    """
    for key in [key for key in list(_locals) if key[0] == os.getpid()]:
        if (replies := _locals.pop(key).replies) is not None:
            replies.close()
    for key in [key for key in list(_sessions) if key[0] == os.getpid()]:
        try:
            _sessions.pop(key).client.close(CLOSE_SECONDS)
        except errors.DeliveryFailed as error:
            log.warning("some events were not delivered: %s", error)


# Registered after the SDK's own exit handler, so that it runs before that handler.
atexit.register(disconnect)
