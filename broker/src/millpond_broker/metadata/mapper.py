"""Converts dataclasses and named tuples to protobuf messages and back, by the names of their fields.

| annotation          | protobuf                                                                |
| ------------------- | ----------------------------------------------------------------------- |
| a class with fields | a message with the same field names                                     |
| `X` or `None`       | a field that can be absent                                              |
| `tuple[X, ...]`     | a repeated field; inside another one, a message with one repeated field |
| `tuple[X, Y]`       | a message whose fields are in this order                                |

The conversions are built at import, which fails if a class and its message have different fields. So no field
is lost silently. Encoding raises ValueError if a number does not fit its field.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import NoneType
from typing import Any, Final, NamedTuple, get_args, get_origin, get_type_hints

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass


class Conversion(NamedTuple):
    """Converts one type to its protobuf form, and back."""

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


def _unchanged(value: object) -> object:
    return value


def escaped(text: str) -> str:
    """Escape invalid Unicode, which a path may contain and protobuf refuses."""
    return text.encode(errors="backslashreplace").decode()


TEXT_ESCAPED: Final = Conversion(escaped, _unchanged)
"""For the texts of peer messages. Commands must arrive unchanged, so they do not use it."""


class Mapper:
    """Builds conversions between Python types and protobuf messages. `by_hand` has custom conversions for the
    types that differ from their protobuf form.
    """

    def __init__(self, by_hand: Mapping[Any, Conversion] | None = None) -> None:
        self._by_hand: Final = by_hand or {}

    def conversion(self, hint: Any, descriptor: Any) -> Conversion:
        """Return the conversion between a type and the message of `descriptor`, which is None for scalars."""
        if hint in self._by_hand:
            return self._by_hand[hint]
        if descriptor is None:
            assert hint in (int, bool, str, bytes), f"{hint} is not a scalar"
            return Conversion(_unchanged, _unchanged)
        names = [field.name for field in descriptor.fields]
        if get_origin(hint) is not tuple:  # a class with fields
            hints = get_type_hints(hint)
            assert set(hints) == set(names), f"{hint} and {descriptor.name} have different fields"
            encode, decode = self._message_conversion(hints, descriptor)
            return Conversion(
                lambda value: encode([getattr(value, name) for name in hints]),
                lambda message: hint(*decode(message)),
            )
        if get_args(hint)[-1] is ...:  # `tuple[X, ...]`, as a message with one repeated field
            encode, decode = self._message_conversion(dict(zip(names, [hint], strict=True)), descriptor)
            return Conversion(lambda items: encode([items]), lambda message: decode(message)[0])
        # `tuple[X, Y]`
        return self._message_conversion(dict(zip(names, get_args(hint), strict=True)), descriptor)

    def _message_conversion(self, hints: Mapping[str, Any], descriptor: Any) -> Conversion:
        """Return the conversion between a message and its values, in the order of `hints`."""
        message_type = GetMessageClass(descriptor)
        fields = {
            name: self._field_conversion(hint, descriptor.fields_by_name[name])
            for name, hint in hints.items()
        }

        def encode(values: Any) -> Message:
            pairs = zip(fields.items(), values, strict=True)
            return message_type(**{name: field.encode(value) for (name, field), value in pairs})

        def decode(message: Message) -> tuple[Any, ...]:
            return tuple([field.decode(message) for field in fields.values()])

        return Conversion(encode, decode)

    def _field_conversion(self, hint: Any, field: Any) -> Conversion:
        """Return the conversion of one field. Its `decode` takes the message that has the field."""
        name = field.name
        arguments = get_args(hint)
        if ... in arguments:  # a repeated field
            encode, decode = self.conversion(arguments[0], field.message_type)
            return Conversion(
                lambda items: map(encode, items), lambda message: tuple(map(decode, getattr(message, name)))
            )
        if NoneType in arguments and hint not in self._by_hand:  # a field that can be absent
            assert field.has_presence, f"{field.full_name} cannot be absent"
            (present,) = set(arguments) - {NoneType}
            encode, decode = self.conversion(present, field.message_type)
            return Conversion(
                lambda value: None if value is None else encode(value),
                lambda message: decode(getattr(message, name)) if message.HasField(name) else None,
            )
        encode, decode = self.conversion(hint, field.message_type)
        return Conversion(encode, lambda message: decode(getattr(message, name)))


class Oneof:
    """Converts the members of a union to the fields of a oneof in `parent`. `fields` maps each type to its
    field name.
    """

    def __init__(self, parent: type[Message], fields: Mapping[type, str], mapper: Mapper) -> None:
        self._fields: Final = fields
        self._conversions: Final = {
            name: mapper.conversion(kind, parent.DESCRIPTOR.fields_by_name[name].message_type)
            for kind, name in fields.items()
        }

    def encode(self, value: object) -> dict[str, Any]:
        """Return `{field name: encoded value}`, to pass to the parent message's constructor."""
        name = self._fields[type(value)]
        return {name: self._conversions[name].encode(value)}

    def decode(self, parent: Message, name: str) -> Any:
        """Return the value of the parent's field `name`."""
        return self._conversions[name].decode(getattr(parent, name))
