"""Reads text as editors and shells save it: with a byte order mark, in UTF-16, or with Windows' line ends."""

from __future__ import annotations

import json
from typing import Protocol


class NotText(ValueError):
    """Bytes are not valid in their encoding. The message names the line, and says what to do."""

    @classmethod
    def of(cls, error: UnicodeDecodeError, lines_before: int = 0) -> NotText:
        """Describe an error in bytes that follow this many lines."""
        line = lines_before + error.object.count(b"\n", 0, error.start) + 1
        return cls(f"line {line} is not {error.encoding.upper()}; save it as UTF-8")


class _File(Protocol):
    def read_bytes(self) -> bytes: ...


def text_of(data: bytes, errors: str = "strict") -> str:
    """Return the text of a file in any Unicode encoding, with each line end as a line feed. Raises NotText,
    unless `errors` names another of Python's error handlers.
    """
    try:
        return data.decode(json.detect_encoding(data), errors).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        raise NotText.of(error) from None


def read_text(path: _File) -> str:
    """Return the text of the file at a path, as `text_of` does. Raises NotText and OSError."""
    return text_of(path.read_bytes())
