"""Versions of requests that Kafka 4 has dropped, and `kio` with it, but that old clients cannot do without.

They are classes that `kio` reads and writes. It looks at the types of their fields, so annotations are not
postponed in these modules.
"""

from typing import ClassVar

from kio.static.constants import EntityType


class Message:
    """The base class of hand-written messages and their parts, with the class attributes that `kio` needs."""

    __type__: ClassVar[EntityType] = EntityType.nested
    __flexible__: ClassVar[bool] = False
