"""The errors of values that do not match their Avro types."""

from __future__ import annotations

from millpond.wire.schemas.avro.schema import located


class Mismatch(ValueError):
    """A value does not match its type. The text begins with the place, such as `items/0/price`."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.path: list[str | int] = []
        """The fields, indexes and keys that lead to the place, innermost first."""

    def __str__(self) -> str:
        return located("/".join(map(str, reversed(self.path))), self.args[0])


class OverLimit(Mismatch):
    """A value takes more work than its size justifies."""
