"""What is known of the caller while one of its calls is served.

`rpc.entrance` makes the context where the bytes of a call arrive. Everything that the call does can ask for
it with `current()`, also in tasks that it starts, which inherit it. Work that is handed to a task of the
broker's own takes it along as a value, because such a task belongs to nobody's call.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from millpond_broker.core.access.principal import ANONYMOUS, Principal


@dataclass(frozen=True, slots=True)
class RequestContext:
    """Texts are empty if the caller did not tell."""

    principal: Principal = ANONYMOUS
    client_id: str = ""
    """What the client calls itself. It proves nothing."""
    address: str = ""
    """Where it connects from."""
    tenant: str = ""
    trace_parent: str = ""
    """The W3C trace context of the caller."""
    method: str = ""
    """The called method, as `AdminService/CreateTopic`."""


_NOBODY: Final = RequestContext()
_current: Final[ContextVar[RequestContext]] = ContextVar("millpond_request_context", default=_NOBODY)


def current() -> RequestContext:
    """The context of the call that is being served; that of nobody in the broker's own tasks."""
    return _current.get()


@contextmanager
def entered(context: RequestContext) -> Iterator[None]:
    """Serve a call with this context inside the block."""
    token = _current.set(context)
    try:
        yield
    finally:
        _current.reset(token)
