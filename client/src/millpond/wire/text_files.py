"""Reads text as editors and shells save it: with a byte order mark, in UTF-16, or with Windows' line ends."""

from __future__ import annotations

import codecs
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, Protocol

BYTE_ORDER_MARKS: Final[Mapping[bytes, str]] = MappingProxyType(
    {
        codecs.BOM_UTF32_LE: "utf-32-le",  # before UTF-16, because its mark begins with that of UTF-16
        codecs.BOM_UTF32_BE: "utf-32-be",
        codecs.BOM_UTF16_LE: "utf-16-le",
        codecs.BOM_UTF16_BE: "utf-16-be",
        codecs.BOM_UTF8: "utf-8",
    }
)
_SNIFFED_BYTES: Final = 64


class NotText(ValueError):
    """Bytes are not valid in their encoding. The message names the line, and says what to do."""


class _File(Protocol):
    def read_bytes(self) -> bytes: ...


def mark_of(data: bytes) -> bytes:
    """Return the byte order mark that the data begin with, or no bytes."""
    return next((mark for mark in BYTE_ORDER_MARKS if data.startswith(mark)), b"")


def guess_encoding(start: bytes) -> str:
    """Return the encoding of text without a byte order mark. In most UTF-16 text, every second byte is 0."""
    start = start[:_SNIFFED_BYTES]
    start = start[: len(start) // 2 * 2]
    if len(start) >= 4:
        if not any(start[1::2]) and all(start[::2]):
            return "utf-16-le"
        if not any(start[::2]) and all(start[1::2]):
            return "utf-16-be"
    return "utf-8"


def text_of(data: bytes, errors: str = "strict") -> str:
    """Return the text of a file in any Unicode encoding, with each line end as a line feed. Raises NotText,
    unless `errors` names another of Python's error handlers.
    """
    mark = mark_of(data)
    encoding = BYTE_ORDER_MARKS[mark] if mark else guess_encoding(data)
    try:
        text = data[len(mark) :].decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding).count("\n") + 1
        raise NotText(f"line {line} is not {encoding.upper()}; save it as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: _File) -> str:
    """Return the text of the file at a path, as `text_of` does. Raises NotText and OSError."""
    return text_of(path.read_bytes())
