"""Applies the cluster's role to each call, by the column `read_only` of `rpc/rights.py` (rule M1).

`rpc/interceptor.py` asks once, when a call begins. A stream that is open when the role changes is dealt with
by the part that serves it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from millpond.wire.errors import InvalidRequest
from millpond.wire.standby import MIRROR_HEADER
from millpond_broker.broker import Broker, Phase
from millpond_broker.core.metadata.image import ClusterRole, MetadataImage
from millpond_broker.metadata.acting import acting_for
from millpond_broker.rpc.rights import ROWS, WhenReadOnly

_FOR_ANY_ROLE: Final = frozenset(
    ("BackupService/DescribeRole", "BackupService/SetRole", "MetadataService/Watch", "MetadataService/Tunnel")
)
"""The methods that ignore the header: a mirror needs them to find out about the role, and to set it."""
_DIGITS_MAX: Final = 18


def within_role(broker: Broker, method: str, header: str | None) -> AbstractContextManager[None]:
    """Return the block in which a call is served. `header` is its `millpond-mirror`, if it has one.

    This or entering the block raises ClusterReadOnly, MirrorFenced, BrokerNotReady and InvalidRequest.
    """
    if header is not None and method not in _FOR_ANY_ROLE:
        return _as_mirror(_parse_since(header), broker.metadata, method)
    # A broker that is not running refuses the call by itself.
    if broker.phase is Phase.RUNNING and broker.metadata().role.is_read_only:
        _check_ordinary_call(broker.metadata().role, method)
    return nullcontext()


def _parse_since(header: str) -> int:
    if not (header.isascii() and header.isdigit()) or len(header) > _DIGITS_MAX:
        raise InvalidRequest(reason=f"the header {MIRROR_HEADER} must have 1 to {_DIGITS_MAX} decimal digits")
    return int(header)


@contextmanager
def _as_mirror(since: int, image: Callable[[], MetadataImage], method: str) -> Iterator[None]:
    with acting_for(since, image):
        role = image().role
        if role.is_read_only and not role.is_standby:
            _check_ordinary_call(role, method)
        yield


def _check_ordinary_call(role: ClusterRole, method: str) -> None:
    if ROWS[method].read_only is WhenReadOnly.REFUSED:
        raise role.refusal()
