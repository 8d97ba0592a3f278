"""Stores the exception of a step, and makes one like it for a later pass.

An exception keeps its class, its text, its cause, and its arguments and attributes with their types. Those
three are its *parts*. Of a part without a JSON form, only the text and the small public fields are kept, such
as the status code of a response. A later pass gets a placeholder with them.

Making the exception again is called *reviving* it. That neither imports a module nor calls the class's
`__init__`.

`call` stores exceptions, and `results` revives them.

A class is found by its name and the names of all its bases. If several classes match, one of them stands in,
and if its module is not imported, the nearest base class does. The job stops if the body then takes another
path.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, Final, NamedTuple, NoReturn

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._core.worker.messages import safe_text
from millpond._jobs.call import NULL, encode
from millpond._jobs.history import Raised
from millpond.tasks._raised import described, leaves_of
from millpond.tasks._steps.outcomes.placeholders import Refuse, placeholder
from millpond.tasks._values.annotations import converter_of
from millpond.tasks._values.classes import ClassMissing, Unstorable, class_named, type_name
from millpond.tasks._values.restoring import restored_value
from millpond.tasks._values.shape import decode_shape
from millpond.tasks._values.storing import lost_value, stored_value

PART_BYTES_MAX: Final = 10_000
"""The most JSON of one argument or attribute, and the most characters of an exception's text."""
PARTS_BYTES_MAX: Final = 30_000
"""The most JSON of all parts of an exception. An exception inside it gets a third of that."""
FIELD_CHARACTERS_MAX: Final = 300
"""The longest text or field that is kept of an object without a JSON form."""
FIELDS_MAX: Final = 30
MEMBERS_MAX: Final = 20
"""The most exceptions that are stored of a group. The first of each class is preferred."""
DEPTH_MAX: Final = 2
"""How deep causes, and exceptions in attributes, are stored."""

_TEXT_FIELDS: Final = ("code", "message", "method", "reason", "status")
"""The only fields whose texts are kept of an object without a JSON form."""
_CAUSE: Final = "__cause__"
_NOT_ATTRIBUTES: Final = ("args", "message", "exceptions", "obj", "characters_written")
"""Slots of built-in exceptions that are stored otherwise, or that only Python's own messages use."""
_HAS_STORED_TEXT: Final = "_millpond_has_stored_text"
"""Marks a subclass that was made only to give an exception its stored text."""
_VALIDATION_ERROR: Final = ("pydantic_core._pydantic_core", "ValidationError")


class _Part(Struct, frozen=True, omit_defaults=True):
    """An argument, an attribute or the cause. For a lost value, `value` has its small fields."""

    value: Raw = NULL
    shape: Raw = NULL
    error: Raised | None = None
    """For a part that is an exception itself."""
    text: str | None = None
    """For a lost value: what `str` gave, if that is short."""
    typed: tuple[str, Raw, Raw] | None = None
    """The class, JSON and shape of a dataclass that only Pydantic can read. Legacy SDKs treat it as lost."""


class _Parts(Struct, frozen=True, omit_defaults=True):
    """What `Raised.parts` has."""

    args: tuple[_Part, ...] = ()
    attributes: dict[str, _Part] = {}
    text: str | None = None
    """What `str` gave, if that is not the stored message."""


class _Used(Exception):
    """A placeholder was used while an exception was being made."""


_decode_parts: Final = json.Decoder(_Parts | None).decode


# --- storing --------------------------------------------------------------------------------------------


def stored_error(error: BaseException, depth: int = 0) -> Raised:
    """Return what is stored about an exception. `depth` is above 0 for one inside another, which gets no
    traceback and less room.
    """
    name, message, trace = described(error)
    return Raised(
        name,
        message,
        "" if depth else trace,
        _names_of(type(error)),
        members=tuple(stored_error(member, max(1, depth)) for member in _members_of(error)),
        parts=Raw(encode(_parts_of(error, message, depth))),
    )


def _members_of(error: BaseException) -> list[BaseException]:
    """Return the members to store of a group. A large group is flattened, and cut to `MEMBERS_MAX`."""
    if not isinstance(error, BaseExceptionGroup):
        return []
    leaves = leaves_of(error)
    if len(leaves) <= MEMBERS_MAX:
        return list(error.exceptions)
    first_of_class = {type(leaf): leaf for leaf in reversed(leaves)}
    return sorted(leaves, key=lambda leaf: first_of_class[type(leaf)] is not leaf)[:MEMBERS_MAX]


def _parts_of(error: BaseException, message: str, depth: int) -> _Parts:
    """Return the parts of an exception. Those that do not fit the room that is left are stored as lost."""
    room_bytes = PARTS_BYTES_MAX // 3**depth

    def part_of(value: object) -> _Part:
        nonlocal room_bytes
        part = _part_of(value, depth)
        if len(encode(part)) > min(room_bytes, PART_BYTES_MAX):
            part = _Part(shape=Raw(encode(lost_value(value, "it is too large"))))
        room_bytes -= len(encode(part))
        return part

    args = tuple(map(part_of, _arguments_of(error)[:FIELDS_MAX]))
    attributes = {name: part_of(value) for name, value in _attributes_of(error).items()}
    text = _text_of(error)
    if text is None or text == message:
        return _Parts(args, attributes)
    return _Parts(args, attributes, text[:PART_BYTES_MAX])


def _arguments_of(error: BaseException) -> tuple[Any, ...]:
    """Return the arguments to store: `args`, except for a group and for Pydantic's ValidationError."""
    if isinstance(error, BaseExceptionGroup):
        return (error.message,)
    if _is_validation_error(type(error)):
        details: Any = error
        return details.title, json.decode(details.json(include_url=False))
    return error.args


def _is_validation_error(kind: type) -> bool:
    return (kind.__module__, kind.__qualname__) == _VALIDATION_ERROR


def _attributes_of(error: BaseException) -> dict[str, object]:
    """Return an exception's attributes and its cause. Attributes in slots count, such as an OSError's
    `filename`.
    """
    attributes = {name: value for name, value in vars(error).items() if not name.startswith("__")}
    if not _is_validation_error(type(error)):
        slots = (
            name
            for kind in type(error).__mro__
            for name, member in vars(kind).items()
            if isinstance(member, MemberDescriptorType | GetSetDescriptorType)
        )
        for name in slots:
            is_attribute = not name.startswith("__") and name not in _NOT_ATTRIBUTES
            if is_attribute and (value := getattr(error, name, None)) is not None:
                attributes[name] = value
    if error.__cause__ is not None:
        attributes[_CAUSE] = error.__cause__
    return attributes


def _part_of(value: object, depth: int) -> _Part:
    if isinstance(value, Exception) and depth < DEPTH_MAX:
        return _Part(error=stored_error(value, depth + 1))
    try:
        return _Part(*stored_value(value))
    except Unstorable as error:
        text = _text_of(value)
        is_short = text is not None and len(text) <= FIELD_CHARACTERS_MAX
        shape = Raw(encode(lost_value(value, str(error))))
        lost = _Part(Raw(encode(_small_fields_of(value))), shape, text=text if is_short else None)
    if is_dataclass(value):  # such as the partial response in the error of a model's stream
        with suppress(Unstorable, TypeError):
            name = type_name(type(value), must_be_found=True)
            part = replace(lost, typed=(name, *stored_value(value, converter_of(type(value)))))
            if len(encode(part)) <= PART_BYTES_MAX:
                return part
    return lost


def _small_fields_of(value: object) -> dict[str, object]:
    """Return the public fields that are kept of an object without a JSON form. Collections and most texts
    stay out, since headers and settings may have secrets.
    """
    fields: dict[str, object] = {}
    for name, field in getattr(value, "__dict__", {}).items():
        is_short_text = name in _TEXT_FIELDS and type(field) is str and len(field) <= FIELD_CHARACTERS_MAX
        is_small = is_short_text or field is None or type(field) in (int, bool)
        if is_small and not name.startswith("_") and len(fields) < FIELDS_MAX:
            fields[name] = safe_text(field) if is_short_text else field
    return fields


def _text_of(value: object) -> str | None:
    try:
        return safe_text(str(value))
    except Exception:  # the program's `__str__` may raise anything
        return None


def what_is_not_kept(raised: Raised) -> str:
    """Return the end of a sentence that says what later passes lack of a stored exception. It is empty if
    they lack nothing.
    """
    if raised.classes and not can_be_revived(raised):
        return "cannot make that exception again"
    parts = _decode_parts(raised.parts) or _Parts()
    named = {f"args[{index}]": part for index, part in enumerate(parts.args)} | parts.attributes
    shapes = {
        name: decode_shape(part.shape) for name, part in named.items() if name != _CAUSE and not part.typed
    }
    lost = [f"`{name.lstrip('_')}`" for name, shape in shapes.items() if shape is not None and shape.lost]
    if not lost:
        return ""
    return f"get only the text and the numbers of its {' and '.join(lost)}"


# --- reviving -------------------------------------------------------------------------------------------


def revived(raised: Raised, step: str, refuse: Refuse) -> Exception:
    """Make an exception like a stored one, without its `__init__`. Raises LookupError and TypeError.

    `refuse` is called if the body later uses a part that is not stored.
    """
    is_finished = False

    def refuse_when_finished(reason: str) -> NoReturn:
        if not is_finished:
            raise _Used
        refuse(reason)

    try:
        error = _revived(raised, f"the exception of step {step!r}", refuse_when_finished)
    except _Used:
        raise TypeError(f"{raised.type} cannot be made from what is stored") from None
    is_finished = True
    error.__notes__ = [f"An earlier pass has stored this failure:\n{raised.traceback}"]
    return error


def can_be_revived(raised: Raised) -> bool:
    """Whether `revived` can make an exception in this process."""

    def refuse(_reason: str) -> NoReturn:
        raise _Used

    try:
        _revived(raised, "", refuse)
    except Exception:  # the program's classes may raise anything
        return False
    return True


def _revived(raised: Raised, what: str, refuse: Refuse) -> Exception:
    parts = _decode_parts(raised.parts)
    if parts is None:  # a legacy SDK has stored only plain JSON
        args = json.decode(raised.args)
        attributes = json.decode(raised.attributes)
    else:
        args = [_value_of(part, f"`args[{at}]` of {what}", refuse) for at, part in enumerate(parts.args)]
        attributes = {
            name: _value_of(part, f"`{name.lstrip('_')}` of {what}", refuse)
            for name, part in parts.attributes.items()
        }
    if raised.members:
        args = [args[0], [_revived(member, what, refuse) for member in raised.members]]

    kind = _classes_of(raised)[0]
    if _is_validation_error(kind):
        return _validation_error(kind, *args)
    error = _instance_of(kind, args, attributes)
    if parts is None:
        return error
    text = raised.message if parts.text is None else parts.text
    if (_text_of(error) or "")[:PART_BYTES_MAX] == text:
        return error
    # The class's `__str__` needs something that is not stored, so a subclass returns the stored text.
    members = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__str__": lambda _: text}
    return _instance_of(type(kind.__name__, (kind,), members | {_HAS_STORED_TEXT: True}), args, attributes)


def _instance_of(kind: type[Exception], args: list[Any], attributes: dict[str, Any]) -> Exception:
    """Make an exception with these arguments and attributes, without calling its `__init__`."""
    error = kind.__new__(kind, *args)
    error.args = tuple(args)
    for name, value in attributes.items():
        slot = getattr(kind, name, None)
        if isinstance(slot, MemberDescriptorType | GetSetDescriptorType):
            with suppress(AttributeError, TypeError):  # it is read-only, or takes no placeholder
                slot.__set__(error, value)
        else:
            vars(error)[name] = value
    return error


def _value_of(part: _Part, what: str, refuse: Refuse) -> Any:
    """Return the value of a stored part, or a placeholder if it is lost or cannot be made."""
    if part.typed is not None:
        name, value, typed_shape = part.typed
        with suppress(Exception):  # its validators may raise anything, and it then counts as lost
            return restored_value(value, decode_shape(typed_shape), converter_of(class_named(name)))
    shape = decode_shape(part.shape)
    if shape is not None and shape.lost:
        fields = json.decode(part.value)
        return placeholder(what, shape.lost, refuse, class_name=shape.type, fields=fields, text=part.text)
    try:
        if part.error is None:
            return restored_value(part.value, shape)
        return _revived(part.error, what, refuse)
    except Exception as error:  # the program's classes may raise anything, and the body may never need it
        text = None if part.error is None else part.error.message
        return placeholder(what, str(error), refuse, text=text)


def _subclasses(base: type[Exception] = Exception) -> Iterator[type[Exception]]:
    """Yield all exception classes of this process. Of two with one name, the later definition comes first."""
    yield base
    for subclass in reversed(type.__subclasses__(base)):
        if _HAS_STORED_TEXT not in vars(subclass):
            yield from _subclasses(subclass)


class Doubt(NamedTuple):
    """Why a revived exception may have the wrong class. `reason` starts with the name of the stored class."""

    reason: str
    advice: str


def doubt_about_class(raised: Raised) -> Doubt | None:
    """Return a doubt if a revived exception or one of its members may have the wrong class."""
    module, name = raised.classes[0]
    if module not in sys.modules:
        return Doubt(
            f"{module}.{name}, and that module is not imported",
            "Keep the class importable under its old name, and import it, until such jobs have ended",
        )
    kind, *others = _classes_of(raised)
    may_be_base = (module, name) in raised.classes[1:] and _names_of(kind) != raised.classes
    if others or may_be_base:
        return Doubt(
            f"{module}.{name}, and several classes have that name",
            "Catch a base class, or catch the exception in the step's function",
        )
    return next(filter(None, map(doubt_about_class, raised.members)), None)


def _names_of(kind: type) -> tuple[tuple[str, str], ...]:
    return tuple((base.__module__, base.__qualname__) for base in kind.__mro__)


def _classes_of(raised: Raised) -> list[type[Exception]]:
    """Return the classes that match a stored exception best, the most likely first. If its module is not
    imported, the nearest base class stands for it, since the body cannot name the class either. Raises
    ClassMissing.
    """
    module, name = next((module, name) for module, name in raised.classes if module in sys.modules)
    named: list[type[Exception]] = []
    others: Iterable[type[Exception]] = _subclasses()  # a function or a factory may have defined the class
    with suppress(ClassMissing):
        kind = class_named(f"{module}:{name}")
        if issubclass(kind, Exception):
            named.append(kind)
            if _names_of(kind) == raised.classes:  # the usual case needs no search through all classes
                others = () if module == "builtins" else type.__subclasses__(kind.__bases__[0])
    named += (kind for kind in others if kind.__qualname__ == name and kind.__module__ == module)
    if not named:
        raise ClassMissing(f"there is no class {module}.{name}")
    # A deploy may have added or removed a base class.
    differences = {kind: len(set(_names_of(kind)) ^ set(raised.classes)) for kind in named}
    fewest = min(differences.values())
    nearest = [kind for kind, count in differences.items() if count == fewest]
    return [kind for kind in nearest if _names_of(kind) == raised.classes] or nearest


def _validation_error(kind: Any, title: str, errors: list[dict[str, Any]]) -> Exception:
    """Make Pydantic's ValidationError, which only its own function can do, from the types of its errors."""
    custom_error = sys.modules["pydantic_core"].PydanticCustomError
    details = []
    for stored in errors:
        detail = {"type": stored["type"], "loc": tuple(stored["loc"]), "input": stored.get("input")}
        if "ctx" in stored:
            detail["ctx"] = stored["ctx"]
        try:
            has_same_message = kind.from_exception_data(title, [detail]).errors()[0]["msg"] == stored["msg"]
        except (KeyError, TypeError):
            has_same_message = False
        if not has_same_message:  # Pydantic does not know the type, or words it differently
            detail["type"] = custom_error(stored["type"], stored["msg"])
        details.append(detail)
    error: Exception = kind.from_exception_data(title, details)
    return error


def without_parts(raised: Raised) -> Raised:
    """Return a stored exception with only what people need to see, and not what reviving it needs."""
    return replace(raised, classes=(), members=(), parts=NULL)
