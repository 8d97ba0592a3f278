"""The context of the call that is being served: who the caller is.

`rpc.interceptor` creates the context when a call arrives. All code that serves the call can get it with
`current()`, including tasks that the call starts, which inherit it. The broker's own tasks belong to no call,
so work that is passed to them carries the context as a value.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from millpond_broker.core.access.principal import ANONYMOUS, Principal
from millpond_broker.observe.load import ClientTraffic


@dataclass(frozen=True, slots=True)
class RequestContext:
    """The caller's identity and the request metadata of one gRPC call. A string is empty if the caller did
    not send it.
    """

    principal: Principal = ANONYMOUS
    client_id: str = ""
    """The name that the client gives itself. It is not verified."""
    address: str = ""
    """The address that the client connects from."""
    tenant: str = ""
    trace_parent: str = ""
    """The W3C trace context of the caller."""
    method: str = ""
    """The called method, as `AdminService/CreateTopic`."""
    traffic: ClientTraffic = field(default_factory=ClientTraffic, compare=False)
    """Counts the traffic of all calls with this client ID."""


_ANONYMOUS_CONTEXT: Final = RequestContext()
_current: Final[ContextVar[RequestContext]] = ContextVar(
    "millpond_request_context", default=_ANONYMOUS_CONTEXT
)


def current() -> RequestContext:
    """Return the context of the call that is being served, or an anonymous one in the broker's own tasks."""
    return _current.get()


@contextmanager
def use_context(context: RequestContext) -> Iterator[None]:
    """Make `context` the value of `current()` until the block ends."""
    token = _current.set(context)
    try:
        yield
    finally:
        _current.reset(token)
