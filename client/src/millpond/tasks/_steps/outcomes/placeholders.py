"""What a body gets in place of a value that is not stored. Any use of it stops the job, and says why.

So a step may return anything as long as the body ignores it, and no body continues with a wrong value.
`results` makes placeholders for results, and `errors` for the parts of an exception.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NoReturn

from millpond.tasks._values.classes import ClassMissing, class_named

Refuse = Callable[[str], NoReturn]
"""Ends the pass. It gets a sentence that says what was used."""

_BINARY: Final = "add sub mul matmul truediv floordiv mod divmod pow and or xor lshift rshift".split()
_USES: Final = (
    *"eq ne lt le gt ge hash bool int float complex index round neg pos abs invert bytes fspath".split(),
    *"len iter next reversed contains getitem setitem delitem setattr delattr call".split(),
    *"enter exit aenter aexit aiter anext await".split(),
    *_BINARY,
    *(f"r{name}" for name in _BINARY),
)
"""The special methods that count as a use. Python looks them up in an object's class, without
`__getattribute__`.
"""


def placeholder(
    what: str,
    reason: str,
    refuse: Refuse,
    *,
    class_name: str = "",
    fields: Mapping[str, Any] | None = None,
    text: str | None = None,
    is_repr_a_use: Callable[[], bool] = lambda: False,
) -> Any:
    """Return a placeholder. `what` names the value for people, and `reason` says why it is not stored.

    The placeholder passes for an instance of `class_name`. Reading one of its `fields`, or its `text` with
    `str`, does not count as a use. `repr`, which also formats the items of a container, counts while
    `is_repr_a_use` says so. Otherwise it describes the placeholder, as for the variables of a traceback.
    """
    known = dict(fields or {})

    def use(*_given: object, **_named: object) -> NoReturn:
        refuse(f"the job uses {what}, which is not stored: {reason}")

    def attribute(self: object, name: str) -> Any:
        if name == "__class__":
            with suppress(ClassMissing):
                return class_named(class_name)
            return type(self)
        if name in known:
            return known[name]
        if name.startswith("__"):  # debuggers and error trackers look for such names in all variables
            raise AttributeError(name)
        return refuse(f"the job uses {what}, which is not stored: {reason}; it has read `.{name}`")

    def as_text(_self: object, form: str = "") -> str:
        if text is None:
            use()
        return format(text, form)

    def describe(_self: object) -> str:
        return f"<{what}, which is not stored>"

    def as_repr(self: object) -> str:
        if is_repr_a_use():
            use()
        return describe(self)

    members: dict[str, Any] = {f"__{name}__": use for name in _USES}
    members |= {"__getattribute__": attribute, "__str__": as_text, "__format__": as_text}
    members |= {"__repr__": as_repr, "__sentry_repr__": describe}  # Sentry also reports while a body runs
    # `what` is the name of the class, so that it shows in the error of a C function that refuses the object.
    return type(what, (), members)()
