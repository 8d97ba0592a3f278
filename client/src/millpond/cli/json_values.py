"""Splits JSON into values, piece by piece: arrays, and objects that are written over several lines."""

from __future__ import annotations

import re
from typing import Final

from msgspec import DecodeError, Raw, json

DOCUMENT_BYTES_MAX: Final = 2 << 30
"""The limit for one array, which is read whole."""
_LONG_BYTES: Final = 1 << 16

_values_in: Final = json.Decoder(Raw).decode_lines
_elements_of: Final = json.Decoder(list[Raw]).decode


def _is_about_the_end(error: Exception) -> bool:
    """Whether an error says that the input ends too early. msgspec has no class or code for that, so this
    compares it with the error for such an input.
    """
    try:
        _values_in(b"[")
    except DecodeError as incomplete:
        return error.args == incomplete.args
    raise AssertionError("an open array is not JSON")


class JsonValues:
    """Splits pieces of UTF-8 into the values that follow each other, and arrays into their elements. With
    `keeps_lines`, several arrays that are on a line each stay whole. Both methods raise ValueError.
    """

    def __init__(self, *, keeps_lines: bool) -> None:
        self._keeps_lines = keeps_lines
        self._text = bytearray()
        self._retry_at = 0
        """The length of the text at which an incomplete value is tried again."""
        self._count = 0
        """How many values have been split off."""
        self._lines = 0
        """How many line feeds came before `_text`."""

    def feed(self, piece: bytes) -> list[bytes]:
        """Return the values that end in this piece."""
        text = self._text
        text += piece
        if len(text) > DOCUMENT_BYTES_MAX:
            raise ValueError(f"is in an array of over {DOCUMENT_BYTES_MAX:,} bytes; send it as JSON Lines")
        if len(text) < self._retry_at:
            return []
        # All lines may be whole values. Otherwise, those before the last unindented object or array may.
        for end in (text.rfind(b"\n"), max(text.rfind(b"\n{"), text.rfind(b"\n["))):
            try:
                values = _values_in(text[: max(0, end)])
            except (DecodeError, RecursionError) as error:
                if not _is_about_the_end(error):
                    raise self._not_json(error) from None
            else:
                if self._count + len(values) > 1 or (values and text.lstrip()[:1] != b"["):
                    self._lines += text.count(b"\n", 0, max(0, end))
                    del text[: max(0, end)]
                    self._retry_at = 0
                    return self._split(values)
        # A long value is parsed again only once the text has doubled, and not for each piece.
        self._retry_at = 2 * len(text) if len(text) > _LONG_BYTES else 0
        return []

    def end(self) -> list[bytes]:
        """Return the remaining values."""
        try:
            return self._split(_values_in(self._text))
        except (DecodeError, RecursionError) as error:
            raise self._not_json(error) from None

    def _not_json(self, error: Exception) -> ValueError:
        """Describe an error by its line in the input, since the decoder's offset counts only `_text`."""

        def place(offset: re.Match[str]) -> str:
            at = int(offset[1])
            line = self._lines + self._text.count(b"\n", 0, at) + 1
            column = at - self._text.rfind(b"\n", 0, at)
            return f"in line {line:,}, near byte {column:,}"

        reason = re.sub(r"\(byte (\d+)\)", place, str(error))
        return ValueError(f"is not JSON, or one after it is not: {reason}")

    def _split(self, values: list[Raw]) -> list[bytes]:
        self._count += len(values)
        found: list[bytes] = []
        for value in map(bytes, values):
            is_line = self._keeps_lines and self._count > 1 and b"\n" not in value
            found += map(bytes, _elements_of(value)) if value.startswith(b"[") and not is_line else [value]
        return found
