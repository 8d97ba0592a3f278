"""Builds the message classes of a registered Protobuf schema from its descriptors, at run time."""

from __future__ import annotations

import re
from collections.abc import Sequence
from importlib import import_module
from typing import Any, Final

from google.protobuf import descriptor_pb2 as pb
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

from millpond.wire.errors import InvalidSchema

OWN_NAME: Final = "schema.proto"
"""The file name for a schema, unless it imports a file of that name."""
_BUILT_IN: Final = re.compile(r"google/protobuf/\w+\.proto")


def own_file_name(imported: Sequence[str]) -> str:
    """Return a file name for a schema that none of its imports has."""
    own = OWN_NAME
    while own in imported:
        own = f"_{own}"
    return own


class MessageClasses:
    """The classes of a schema's messages."""

    def __init__(
        self, own: pb.FileDescriptorProto, used: Sequence[tuple[str, pb.FileDescriptorProto]]
    ) -> None:
        """`used` has the imported files by name, each after its own imports. Raises InvalidSchema."""
        self.pool: Final = DescriptorPool()
        files = [*used, (own_file_name([name for name, _ in used]), own)]
        _add_built_in(self.pool, [file for _, file in files], {name for name, _ in files})
        try:
            for name, file in files:
                file.name = name
                self.pool.Add(file)
            self._top = list(self.pool.FindFileByName(own.name).message_types_by_name.values())
        except (TypeError, KeyError) as error:
            raise InvalidSchema(reason=f"its descriptor is wrong: {error}") from None
        self._classes: dict[tuple[int, ...], Any] = {}

    def at(self, position: tuple[int, ...]) -> Any:
        """Return the class of the message at a position in the schema. Raises ValueError."""
        if position not in self._classes:
            found: Any = None
            for number in position:
                siblings = self._top if found is None else found.nested_types
                if not 0 <= number < len(siblings):
                    raise ValueError(f"the schema has no message at {list(position)}")
                found = siblings[number]
            self._classes[position] = GetMessageClass(found)
        return self._classes[position]


def position_of(descriptor: Any) -> tuple[int, ...]:
    """Return the index path of a message type in its file, outermost message first."""
    around = descriptor.containing_type
    siblings = descriptor.file.message_types_by_name.values() if around is None else around.nested_types
    number = [each.full_name for each in siblings].index(descriptor.full_name)
    return (number,) if around is None else (*position_of(around), number)


def name_at(descriptor: bytes, position: tuple[int, ...]) -> str:
    """Return the name, without its package, of the message at a position in a file. Raises ValueError."""
    siblings = pb.FileDescriptorProto.FromString(descriptor).message_type
    names = []
    for number in position:
        if not 0 <= number < len(siblings):
            raise ValueError(f"the schema has no message at {list(position)}")
        names.append(siblings[number].name)
        siblings = siblings[number].nested_type
    return ".".join(names)


def _add_built_in(pool: DescriptorPool, files: list[pb.FileDescriptorProto], known: set[str]) -> None:
    """Add the imported `google/protobuf/` files to the pool. Raises InvalidSchema for any other import that
    is not `known`.
    """
    for file in files:
        for name in file.dependency:
            if name not in known:
                known.add(name)
                found = pb.FileDescriptorProto.FromString(_built_in_descriptor(name))
                _add_built_in(pool, [found], known)
                pool.Add(found)


def _built_in_descriptor(name: str) -> bytes:
    try:
        if _BUILT_IN.fullmatch(name):
            module: Any = import_module(name.removesuffix(".proto").replace("/", ".") + "_pb2")
            descriptor: bytes = module.DESCRIPTOR.serialized_pb
            return descriptor
    except ImportError:
        pass
    raise InvalidSchema(reason=f"it imports {name!r}, which is not among its references")
