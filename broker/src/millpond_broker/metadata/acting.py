"""The role that the call in progress acts for, if it comes from a mirror or a promotion (rule M1).

`rpc/roles.py` enters `acting_for` for each call that has the header. `proposer` puts the role's `since` into
the commands that follow from the call. Whatever appends for the call asks `check_acting` in the same step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from millpond.wire.errors import BrokerNotReady
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.metadata.roles import check_since


@dataclass(slots=True)
class _Call:
    since: int | None
    """None once the call has ended. A task that the call has started inherits this, and may live on."""
    image: Callable[[], MetadataImage]


_call: Final[ContextVar[_Call | None]] = ContextVar("millpond_acting", default=None)


@contextmanager
def acting_for(since: int, image: Callable[[], MetadataImage]) -> Iterator[None]:
    """Act for the role that was set at version `since`, until the block ends. Raises as `check_acting`."""
    call = _Call(since, image)
    token = _call.set(call)
    try:
        check_acting()
        yield
    finally:
        call.since = None
        _call.reset(token)


def acting_since() -> int | None:
    """Return the `since` that the current call acts for; None for an ordinary call, and outside of calls."""
    call = _call.get()
    return None if call is None else call.since


def check_acting() -> None:
    """Raise unless this broker's metadata have the role that the current call acts for, if it acts for any.

    Raises BrokerNotReady if they are older, and MirrorFenced if the role was set again.
    """
    call = _call.get()
    if call is None or call.since is None:
        return
    role = call.image().role
    if role.since < call.since:
        raise BrokerNotReady(reason="it has not heard of the cluster's new role yet")
    check_since(role, call.since)
