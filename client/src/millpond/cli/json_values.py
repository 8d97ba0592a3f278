"""Splits JSON into values, piece by piece: arrays, and objects that are written over several lines."""

from __future__ import annotations

import codecs
import json
import re
from typing import Final

_SPACE: Final = re.compile(r"[ \t\r\n]*")
_CUT_OFF_CHARACTERS: Final = 10
"""How far before the end of the text an incomplete value may fail: about the length of a literal or an
escape.
"""

_LONG_CHARACTERS: Final = 1 << 16


def is_cut_off(error: json.JSONDecodeError) -> bool:
    """Whether the decoding error may only mean that the rest of the value has not been read yet."""
    is_at_the_end = error.pos >= len(error.doc.rstrip()) - _CUT_OFF_CHARACTERS
    return error.msg.startswith("Unterminated string") or is_at_the_end


class JsonValues:
    """Splits pieces of text into values: the elements of an array, or values that follow each other."""

    def __init__(self, value_bytes_max: int) -> None:
        self.wrong: str | None = None
        """Why the next value cannot be read."""
        self._value_bytes_max = value_bytes_max
        self._utf8 = codecs.getincrementaldecoder("utf-8")()
        self._text = ""
        self._lines = 1
        """The number of the line in which `_text` begins."""
        self._retry_at = 0
        """The length of the text at which an incomplete value is tried again."""
        self._is_in_array = False
        self._needs_comma = False

    def feed(self, piece: bytes) -> list[bytes]:
        """Return the values that end in this piece. Sets `wrong` at the first invalid one."""
        try:
            self._text += self._utf8.decode(piece)
        except UnicodeDecodeError:
            self.wrong = "is not UTF-8"
            return []
        return self._parse_values(is_end=False) if len(self._text) >= self._retry_at else []

    def end(self) -> list[bytes]:
        """Return the remaining values. Sets `wrong` if the last one is incomplete."""
        values = self._parse_values(is_end=True)
        if self.wrong is None and self._is_in_array:
            self.wrong = "is missing: the input ends before the array does"
        return values

    def _parse_values(self, *, is_end: bool) -> list[bytes]:
        found: list[bytes] = []
        text = self._text
        at = 0
        while self.wrong is None:
            at = _end_of_space(text, at)
            if at == len(text):
                break
            if self._consume_punctuation(text[at]):
                at += 1
                continue
            try:
                _, end = json.JSONDecoder().raw_decode(text, at)
            except json.JSONDecodeError as error:
                if is_end or not is_cut_off(error):
                    line = self._lines + text.count("\n", 0, error.pos)
                    self.wrong = f"is not JSON: {error.msg} in line {line:,}"
                elif len(text) - at > self._value_bytes_max:
                    self.wrong = f"is longer than {self._value_bytes_max:,} bytes"
                break
            except (ValueError, RecursionError):  # an integer with thousands of digits, or too deep nesting
                self.wrong = "is not JSON that can be read"
                break
            found.append(text[at:end].encode())
            at = end
            self._needs_comma = self._is_in_array
        self._lines += text.count("\n", 0, at)
        self._text = text[at:]
        # Parse a long incomplete value again only once the text has doubled, and not for each piece.
        self._retry_at = 2 * len(self._text) if len(self._text) > _LONG_CHARACTERS else 0
        return found

    def _consume_punctuation(self, character: str) -> bool:
        """Whether the character belongs to the array around the values. Updates the state of that array."""
        if not self._is_in_array:
            self._is_in_array = character == "["
            return self._is_in_array
        if character == "]":
            self._is_in_array = self._needs_comma = False
            return True
        if not self._needs_comma:
            return False
        self._needs_comma = False
        if character == ",":
            return True
        self.wrong = "has no comma before it"
        return True


def _end_of_space(text: str, at: int) -> int:
    match = _SPACE.match(text, at)
    assert match is not None, "it may be empty"
    return match.end()
