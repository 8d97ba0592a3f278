"""Converts the texts of an input to columns of records for `send_many`.

A "text" is one unit of the input, as `inputs` splits it: usually a line.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import NamedTuple

from millpond.cli.records import Parsed, parse_document, parse_json
from millpond.wire.timestamps import unambiguous


@dataclass(frozen=True, kw_only=True)
class Format:
    """The options that turn one text of the input, usually a line, into a record."""

    json: bool
    """Whether each text is a JSON object that describes a whole record, with its key, value and so on."""
    is_document: bool = False
    """Whether each text is a JSON document that becomes the record's value."""
    key_field: str | None = None
    key: bytes | None = None
    separator: bytes | None = None
    headers: tuple[tuple[str, bytes], ...] = ()

    def parse(self, text: bytes) -> Parsed:
        """Return the record of a text. Raises ValueError with the reason if it is invalid."""
        if self.json:
            parsed = parse_json(text)
            return parsed._replace(headers=parsed.headers + self.headers) if self.headers else parsed
        if self.is_document:
            value, key = parse_document(text, self.key_field)
            return Parsed(self.key if self.key_field is None else key, value, self.headers, None)
        if self.separator is None:
            return Parsed(self.key, text, self.headers, None)
        key, found, value = text.partition(self.separator)
        if not found:
            raise ValueError(f"has no separator {os.fsdecode(self.separator)!r} between key and value")
        return Parsed(key, value, self.headers, None)

    def skips(self, text: bytes) -> bool:
        """Whether to skip this text as a blank line. If whole lines are values, a blank one is sent too."""
        if not (self.json or self.is_document) and (self.separator is None or self.separator in text):
            return False
        return not text or text.isspace()


class Refused(NamedTuple):
    """A text that is not a valid record: its number in the input, and the reason."""

    number: int
    reason: str


@dataclass(frozen=True)
class Columns:
    """Columns for `send_many`. A column that no record needs is None."""

    values: Sequence[bytes | None]
    keys: Sequence[bytes | None] | None
    headers: Sequence[Sequence[tuple[str, bytes]]] | None
    timestamps: Sequence[int | datetime] | None
    numbers: Sequence[int] = ()
    """The position of each record in the input, counted from 1, such as its line number. Empty if there is no
    input."""
    decoded: Sequence[bytes | None] | None = None
    """The JSON that each value has meant where it was read, if the input tells that."""
    decoded_keys: Sequence[bytes | None] | None = None

    @classmethod
    def of(cls, records: Sequence[Parsed], numbers: Sequence[int] = ()) -> Columns:
        """Return the columns of these records."""
        timestamps: list[int | datetime] | None = None
        if any(record.timestamp is not None for record in records):
            now_ms = time.time_ns() // 1_000_000
            timestamps = [
                now_ms if record.timestamp is None else unambiguous(record.timestamp) for record in records
            ]
        return cls(
            [record.value for record in records],
            [record.key for record in records] if any(r.key is not None for r in records) else None,
            [record.headers for record in records] if any(r.headers for r in records) else None,
            timestamps,
            numbers,
            [record.decoded for record in records] if any(r.decoded for r in records) else None,
            [record.decoded_key for record in records] if any(r.decoded_key for r in records) else None,
        )

    def until(self, end: int) -> Columns:
        """Return the records before index `end`."""
        return Columns(
            self.values[:end],
            None if self.keys is None else self.keys[:end],
            None if self.headers is None else self.headers[:end],
            None if self.timestamps is None else self.timestamps[:end],
            self.numbers[:end],
        )

    def encoded(self, values: Mapping[int, bytes | Exception]) -> tuple[Columns, Refused | None]:
        """Replace the values at the given indexes by their encoded forms.

        If one of those is an error, return only the records before it, and the reason.
        """
        column = list(self.values)
        for index, value in sorted(values.items()):
            if isinstance(value, Exception):
                return replace(self, values=column).until(index), Refused(
                    self.numbers[index], f"was refused: {value}"
                )
            column[index] = value
        return replace(self, values=column), None

    def first_over(self, limit_bytes: int) -> int | None:
        """Return the index of the first record whose value, key and headers exceed `limit_bytes`, or None."""
        for index, value in enumerate(self.values):
            size = 0 if value is None else len(value)
            if self.keys is not None:
                size += len(self.keys[index] or b"")
            if self.headers is not None:
                size += sum(len(name.encode()) + len(content) for name, content in self.headers[index])
            if size > limit_bytes:
                return index
        return None


def columns_of(texts: Sequence[bytes], form: Format, first: int) -> tuple[Columns, Refused | None]:
    """Return the records of these texts. The first text has the given number in the input.

    Stops at the first text that is not a valid record, and returns the reason as well.
    """
    if not (form.json or form.is_document) and form.separator is None:
        keys = None if form.key is None else [form.key] * len(texts)
        headers = [form.headers] * len(texts) if form.headers else None
        return Columns(texts, keys, headers, None, range(first, first + len(texts))), None
    records: list[Parsed] = []
    numbers: list[int] = []
    for number, text in enumerate(texts, first):
        if form.skips(text):
            continue
        try:
            records.append(form.parse(text))
        except ValueError as error:
            return Columns.of(records, numbers), Refused(number, str(error))
        numbers.append(number)
    return Columns.of(records, numbers), None
