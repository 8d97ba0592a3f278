"""The base of all errors, and the table that each subclass adds its row to."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, ClassVar, Final, dataclass_transform

from millpond.wire.errors.codes import ErrorCode


class Outcome(enum.StrEnum):
    """Whether the record of a failed send may be in the log nevertheless (rule 8)."""

    NOT_WRITTEN = "not_written"
    UNKNOWN = "unknown"


rows: Final[dict[ErrorCode, type[MillpondError]]] = {}
_numbers: Final = MappingProxyType({code: number for number, code in enumerate(ErrorCode, start=1)})


@dataclass_transform(kw_only_default=True, eq_default=False)
class MillpondError(Exception):
    """The base class of all errors that millpond raises on purpose.

    All errors have these attributes:

    code, number: the name of the error, and its number in protobuf messages.
    status: the gRPC status with which it is sent.
    retriable: whether the same call may succeed later.
    refresh_metadata: whether a retry needs new metadata first, for example about the partition's leader.
    outcome: whether the requested change may have been made nevertheless; for a send, whether the record may
        be in the log.
    """

    code: ClassVar[ErrorCode]
    number: ClassVar[int]
    status: ClassVar[str]
    retriable: bool = False
    outcome: Outcome = Outcome.NOT_WRITTEN
    refresh_metadata: ClassVar[bool] = False
    message: ClassVar[str] = ""

    def __init_subclass__(
        cls,
        *,
        code: ErrorCode,
        status: str,
        retriable: bool = False,
        refresh_metadata: bool = False,
    ) -> None:
        super().__init_subclass__()
        assert code not in rows or rows[code].__qualname__ == cls.__qualname__, f"{code} has two classes"
        cls.code = code
        cls.number = _numbers[code]
        cls.status = status
        cls.retriable = retriable
        cls.refresh_metadata = refresh_metadata
        dataclass(kw_only=True, eq=False, repr=False)(cls)
        rows[code] = cls

    def facts(self) -> dict[str, Any]:
        """Return the error's details, the keyword arguments that it was raised with, by name."""
        return {name: value for name, value in vars(self).items() if not name.startswith("_")}

    def __str__(self) -> str:
        return self.message.format(**self.facts())

    def __repr__(self) -> str:
        facts = ", ".join(f"{name}={value!r}" for name, value in self.facts().items())
        return f"{type(self).__name__}({facts})"

    def __reduce__(self) -> tuple[Callable[..., MillpondError], tuple[type[MillpondError], dict[str, Any]]]:
        # Exception would pickle positional arguments, but these classes have only keyword arguments.
        return _rebuild, (type(self), self.facts())


def _rebuild(cls: type[MillpondError], facts: dict[str, Any]) -> MillpondError:
    error = cls(**{name: value for name, value in facts.items() if name != "outcome"})
    vars(error).update(facts)  # any error may be given an `outcome`, but not every constructor takes one
    return error
