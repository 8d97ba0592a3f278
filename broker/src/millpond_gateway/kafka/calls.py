"""The types that request handlers work with: a request, its client, and the entry of an API.

`connection` creates a `KafkaCall` for each request, and passes it to the handler of its `Api`.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar, cast

from millpond_gateway.kafka.protocol.messages import Types
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS, Credential

if TYPE_CHECKING:
    from millpond_gateway.kafka.gateway import Gateway
    from millpond_gateway.kafka.handlers.sasl import SignIn

T = TypeVar("T")


class Caller:
    """A connected Kafka client: its address, credential and per-connection state."""

    def __init__(
        self, gateway: Gateway, host: str, reached_at: tuple[str, int], *, is_encrypted: bool
    ) -> None:
        """`reached_at`: the address of this gateway that the client has used."""
        self.gateway: Final = gateway
        self.host: Final = host
        self.reached_at: Final = reached_at
        self.is_encrypted: Final = is_encrypted
        self.client_id = ""
        """The client id of the latest request."""
        self.received_requests = 0
        """How many requests have arrived completely."""
        self.started_requests = 0
        """How many of those requests have been started. So this is also the number of the request whose
        handler is running.
        """
        self.wants_answers = True
        """False if the client's latest Produce request had acks=0."""
        self.sign_in: SignIn | None = None
        """The SASL exchange in progress. No other requests are served meanwhile."""
        self.is_refused = False
        """Whether authentication has failed. The connection is closed after the answer."""
        self.session_ends_at = math.inf
        """When the client's token expires, by the event loop's clock. It has to sign in again by then."""
        self._leaving = ExitStack()
        """The callbacks of `on_leaving`, and the release of the pooled connection to the cluster."""
        self._parts: dict[Callable[[Caller], Any], Any] = {}
        self.credential = ANONYMOUS
        self.cluster: Cluster
        """The connection to the cluster, with this client's rights."""
        self.use_credential(self.credential)

    def __str__(self) -> str:
        return f"Kafka client {self.client_id[:250]!r} at {self.host}"

    @property
    def must_authenticate(self) -> bool:
        """Whether the client has to sign in before anything else is served."""
        is_refused = self.credential == ANONYMOUS and self.gateway.clusters.refuses_anonymous
        return self.sign_in is not None or is_refused

    @property
    def has_jwt_ended(self) -> bool:
        """Whether brokers no longer accept the client's JWT. Its requests in progress then fail."""
        return self.credential.shared is not None and self.cluster.is_refused

    def use_credential(self, credential: Credential) -> None:
        """Give the client the rights of this credential. If the cluster refuses the credential, `await
        caller.cluster.client()` raises Unauthenticated. Raises the errors of `Pool.use`.
        """
        entered = ExitStack()
        self.cluster = entered.enter_context(self.gateway.clusters.use(credential))
        self.credential = credential
        self._leaving.close()
        self._leaving = entered
        self._parts.clear()

    def part(self, kind: Callable[[Caller], T]) -> T:
        """Return this client's instance of `kind`, such as its fetch session. It is created as `kind(caller)`
        on first use, and dropped when the client's identity changes.
        """
        if kind not in self._parts:
            self._parts[kind] = kind(self)
        return cast(T, self._parts[kind])

    def on_leaving(self, work: Callable[[], object]) -> None:
        """Call `work` when the connection ends or the client's identity changes."""
        self._leaving.callback(work)

    def close(self) -> None:
        """Run the cleanup callbacks and release the pooled connection, once the client has disconnected."""
        self._leaving.close()


@dataclass(slots=True)
class KafkaCall:
    """One decoded request and its client. `types` builds the response in the request's version."""

    caller: Caller
    request: Any
    version: int
    types: Types
    received_at: float = field(default=0.0)
    """When handling began, by the event loop's clock."""

    @property
    def gateway(self) -> Gateway:
        """The state that all clients share."""
        return self.caller.gateway


class DeferredAnswer(NamedTuple):
    """What a handler returns if its response takes a while. The client's next requests start meanwhile, but
    their responses are sent after this one.
    """

    answer: Awaitable[Any]


Handler: TypeAlias = Callable[[KafkaCall], Awaitable[Any]]
"""Returns a response made with `call.types`, or a `DeferredAnswer`, or None if the client expects no
response. The client's next request starts only when the handler has returned.

If the handler raises a MillpondError, the response has only that error's code. If the API has no top-level
error code, the connection is closed instead.
"""


class Api(NamedTuple):
    """One Kafka API: its key, the range of versions that the gateway supports, and its handler."""

    key: int
    lowest: int
    highest: int
    handle: Handler
    before_login: bool = False
    """Whether a client may send this request while it is signing in."""
