"""How transactions reach the insides of public objects, without showing those to programs.

A producer, worker, consumer or table keeps a *part* in `_part`: a small object with just what transactions
need. `part_of` returns it. So this package imports no public class, and those classes need no extra public
members.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeAlias, TypeVar

from millpond._serde.serdes import SerdeContext
from millpond._transport.connection.connection import Connection
from millpond._transport.producer.pipeline import Pipeline
from millpond._transport.producer.topic import BoundTopic
from millpond.wire.companions import Priority
from millpond.wire.errors import InvalidConfig

if TYPE_CHECKING:
    from millpond._transport.producer.transactional import Transactional

P = TypeVar("P")
Encode: TypeAlias = Callable[[Any, SerdeContext], Any] | None
Encoders: TypeAlias = tuple[Encode, Encode]
"""The encoders of keys and of values."""


class HasPart(Generic[P]):
    """An object with a part for transactions."""

    _part: P


def part_of(owner: HasPart[P]) -> P:
    """Return an object's part."""
    return owner._part  # noqa: SLF001 - the one way in


def find_part(owner: Any, kind: type[P]) -> P | None:
    """Return the part of any object, if it has one of this kind."""
    try:
        part = part_of(owner)  # also through a program's wrapper
    except AttributeError:
        return None
    return part if isinstance(part, kind) else None


def parts_in(connection: Connection, kind: type[P]) -> list[P]:
    """Return the parts of this kind that a client's open objects have."""
    return [it for child in [*connection.children.values()] if (it := find_part(child, kind)) is not None]


class ProducerPart(NamedTuple):
    """What a transaction needs of its producer."""

    connection: Connection
    pipeline: Pipeline
    transactional: Transactional | None
    """None if the producer has no transactional id."""
    encoders: Encoders
    open: Callable[[], Awaitable[object]]
    topic: Callable[[str, Priority | None], BoundTopic[Any, Any]]
    topic_with: Callable[[str, Encoders], BoundTopic[Any, Any]]
    """Binds the producer to a topic, with other serializers than its own."""
    schedule: Callable[..., Awaitable[object]]
    cancel: Callable[[str, str], Awaitable[object]]
    transaction: Callable[[], Any]
    """Returns a new `Transaction`."""

    def transactions(self) -> Transactional:
        """Return `transactional`. Raises InvalidConfig if there is none."""
        if self.transactional is None:
            raise InvalidConfig(
                key="transactional_id", reason="a producer needs one for transactions: client.producer(…)"
            )
        return self.transactional


class WorkerPart(NamedTuple):
    """What `producer.process` needs of a worker."""

    run: Callable[[Callable[[Any], Any]], Awaitable[None]]
    end: Callable[[], None]
    """Makes `run` end."""


AnyProducer: TypeAlias = HasPart[ProducerPart]
"""What `client.producer` returns."""
AnyWorker: TypeAlias = HasPart[WorkerPart]
"""A worker returned by `Client.worker`."""
