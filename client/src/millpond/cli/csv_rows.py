"""Reads CSV as spreadsheets save it. Each row below the header becomes a JSON object of strings.

A delimiter *fits* if strict parsing of a sample gives the header and its rows the same width, above one, and
no line above the header could be the header itself. Exactly one has to fit, unless none splits any row.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from inspect import GEN_CLOSED, getgeneratorstate
from itertools import takewhile
from typing import Final, NamedTuple

from msgspec import json

from millpond.cli.output import counted

DELIMITERS: Final = ",;\t|"
SAMPLE_LINES: Final = 100
"""The delimiter and the header are chosen from this many lines."""
_SHORT_ROW_BYTES: Final = 1 << 16
"""A longer unfinished row is parsed again only when it has doubled, so an open quote takes linear time."""
_NUMBER: Final = re.compile(r"[-+]?\d[\d.,:/ TZ+-]*")
"""Matches a cell that looks like a number, a date or a time, and so not like a column's name."""


class _Row(NamedTuple):
    """A row of the sample, with the indexes of its first line and of the next row's."""

    start: int
    end: int
    cells: list[str]

    @property
    def filled(self) -> set[int]:
        """The columns that are not blank."""
        return {column for column, cell in enumerate(self.cells) if cell.strip()}


class CsvRows:
    """Splits CSV into rows, piece by piece. The pieces are UTF-8, with line feeds as line ends. `feed` and
    `end` raise ValueError if the header is ambiguous.
    """

    def __init__(self, row_bytes_max: int, delimiter: str | None) -> None:
        self.wrong: str | None = None
        """Why the next row cannot be read."""
        csv.field_size_limit(row_bytes_max)
        self._row_bytes_max = row_bytes_max
        self._unread = bytearray()
        self._parsed_bytes = 0
        """How much of `_unread` the last attempt has parsed without finding the end of a row."""
        self._lines = 0
        """How many lines came before `_unread`."""
        self._delimiter = delimiter or ""
        self._is_spaced = False
        """Whether a space follows each delimiter, and belongs to no cell."""
        self._header: list[str] = []
        self._names: dict[int, str] = {}
        """The columns in use."""
        self._skipped = 0

    @property
    def summary(self) -> str:
        """The columns, and how many rows with text were not sent."""
        skipped = f"; skipped {counted(self._skipped, 'title or header row')}" if self._skipped else ""
        return f"columns: {', '.join(map(repr, self._names.values())) or 'none'}{skipped}"

    def feed(self, piece: bytes) -> list[bytes]:
        """Return the rows that end in this piece. Sets `wrong` at the first invalid one."""
        self._unread += piece
        is_too_long = len(self._unread) > self._row_bytes_max
        if _SHORT_ROW_BYTES < self._parsed_bytes > len(self._unread) / 2 and not is_too_long:
            return []
        has_sample = self._names or self._unread.count(b"\n") >= SAMPLE_LINES or is_too_long
        rows = self._convert(is_end=False) if has_sample else []
        self._parsed_bytes = len(self._unread)
        if self.wrong is None and len(self._unread) > self._row_bytes_max:
            self.wrong = f"is longer than {self._row_bytes_max:,} bytes; a quote may not be closed"
        return rows

    def end(self) -> list[bytes]:
        """Return the remaining rows. Sets `wrong` if the last one is incomplete."""
        return self._convert(is_end=True)

    def _convert(self, *, is_end: bool) -> list[bytes]:
        lines = io.StringIO(self._unread.decode(), newline="\n").readlines()
        unfinished = "" if is_end or not lines or lines[-1].endswith("\n") else lines.pop()
        while lines and not self._names:
            del lines[: self._read_header(lines[:SAMPLE_LINES])]
        found, taken = [], 0
        unread = (line for line in lines)
        reader = csv.reader(
            unread, delimiter=self._delimiter or ",", skipinitialspace=self._is_spaced, strict=True
        )
        try:
            for cells in reader:
                if row := self._object_of(cells):
                    found.append(json.encode(row))
                taken = reader.line_num
        except csv.Error as error:
            is_open = getgeneratorstate(unread) == GEN_CLOSED  # the reader has asked for a further line
            if is_end or not is_open:
                reason = "a quote is not closed" if is_open else error
                self.wrong = (
                    f"is not CSV: {reason} in the row that begins in line {self._lines + taken + 1:,}"
                )
        self._unread = bytearray("".join(lines[taken:]) + unfinished, "utf-8")
        self._lines += taken
        return found

    def _object_of(self, cells: list[str]) -> dict[str, str] | None:
        """Return a row by its columns' names, or None for an empty row or a repeated header."""
        if not "".join(cells).strip():
            return None
        if len(cells) > 1 and [cells[0].lstrip("\ufeff"), *cells[1:]] == self._header:  # in joined files
            self._skipped += 1
            return None
        if len(cells) == len(self._names) == len(self._header):
            return dict(zip(self._names.values(), cells, strict=True))
        if any(cell.strip() for column, cell in enumerate(cells) if column not in self._names):
            raise csv.Error("a cell has no column's name above it")
        return {name: cells[column] if column < len(cells) else "" for column, name in self._names.items()}

    def _read_header(self, sample: list[str]) -> int:
        """Choose the delimiter and the header, and return the number of lines up to the header's end."""
        delimiter = self._delimiter or _delimiter_of(sample)
        try:
            rows = _rows_of(sample, delimiter)
            header = _header_of(rows, is_delimiter_given=bool(self._delimiter))
        except csv.Error as error:
            raise ValueError(f"cannot be read: {error}") from None
        if header is None:
            self._lines += len(sample)
            return len(sample)
        self._delimiter = delimiter
        used = {column for row in rows for column in row.filled}
        self._skipped = sum(bool(row.filled) for row in rows[: rows.index(header)])
        self._header = header.cells
        self._names = {column: header.cells[column].strip() or "column 1" for column in sorted(used)}
        name, count = Counter(self._names.values()).most_common(1)[0]
        if count > 1:
            raise ValueError(f"cannot be read: the header has {name!r} {count} times, or there is no header")
        text = sample[header.start].strip().strip(delimiter)
        self._is_spaced = delimiter in text and delimiter not in text.replace(f"{delimiter} ", "")
        self._lines += header.end
        return header.end


def _rows_of(sample: list[str], delimiter: str) -> list[_Row]:
    """Return the rows that end in the sample. Raises csv.Error."""
    unread = (line for line in sample)
    reader = csv.reader(unread, delimiter=delimiter, skipinitialspace=True, strict=True)
    rows: list[_Row] = []
    try:
        for cells in reader:
            rows.append(_Row(rows[-1].end if rows else 0, reader.line_num, cells))
    except csv.Error as error:
        if getgeneratorstate(unread) != GEN_CLOSED or not any(row.filled for row in rows):
            raise csv.Error(f"{error} in line {reader.line_num}") from None
    return rows


def _delimiter_of(sample: list[str]) -> str:
    """Return the one delimiter that fits. Raises ValueError."""
    fitting, causes = [], {}
    for delimiter in DELIMITERS:
        try:
            rows = _rows_of(sample, delimiter)
            if any(len(row.cells) > 1 for row in rows) and _header_of(rows, is_delimiter_given=False):
                fitting.append(delimiter)
        except csv.Error as error:
            causes[delimiter] = error
    if len(fitting) == 1 or not (fitting or causes):
        return fitting[0] if fitting else ","
    if fitting:
        cause = f"cells may be separated by {fitting[0]!r} or {fitting[1]!r}"
    else:
        usual = max(causes, key="".join(sample).count)
        cause = f"with {usual!r} as the delimiter, {causes[usual]}"
    raise ValueError(
        f"cannot be read: {cause}. Fix that, or pass --delimiter (for one column, any that no cell has)"
    )


def _header_of(rows: list[_Row], *, is_delimiter_given: bool) -> _Row | None:
    """Return the first row that fills every column in use, or None if all are blank. Raises csv.Error.

    Only the first of several columns needs no name, since that is how an index is exported.
    """
    if not (used := {column for row in rows for column in row.filled}):
        return None
    header = next((row for row in rows if row.filled >= (used - {0} or used)), None)
    if header is None:
        raise csv.Error("no row has a name for each column")
    at = rows.index(header)
    if sum(len(row.filled) > 1 for row in rows[:at]) > 1 and not any(row.filled for row in rows[at + 1 :]):
        raise csv.Error(f"line {header.start + 1} has more cells than the rows above it")
    for row in takewhile(lambda row: row.filled, reversed(rows[:at])):
        if len(row.filled) > 1 or (len(row.cells) == 1 and not is_delimiter_given):
            raise csv.Error(
                f"line {row.start + 1} may be the header, or a title that needs an empty row below it,"
                f" but line {header.start + 1} fills more cells"
            )
    for row in () if is_delimiter_given else rows[at:]:
        if row.filled and len(row.cells) != len(header.cells):
            cells = counted(len(row.cells), "cell")
            raise csv.Error(f"line {row.start + 1} has {cells}, and the header {len(header.cells)}")
    if _NUMBER.fullmatch(first := header.cells[0].strip()):
        raise csv.Error(
            f"the header in line {header.start + 1} would begin with {first!r}, so it may be missing"
        )
    return header
