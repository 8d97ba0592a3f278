"""Versions of requests that old clients need, but that Kafka 4 has dropped, and `kio` with it.

They are written by hand, as classes in `kio`'s form. The types of their fields are inspected at run time, so
these modules must not postpone annotations. `protocol.messages` selects them.
"""

from typing import ClassVar

from kio.static.constants import EntityType


class Message:
    """The base class of hand-written messages and their parts, with the class attributes that `kio` needs."""

    __type__: ClassVar[EntityType] = EntityType.nested
    __flexible__: ClassVar[bool] = False
