"""Reads CSV as spreadsheets save it. Each row below the header becomes a JSON object of strings."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from inspect import GEN_CLOSED, getgeneratorstate
from itertools import groupby
from typing import Final, NamedTuple

from msgspec import json

from millpond.cli.output import counted

DELIMITERS: Final = ",;\t|"
SAMPLE_LINES: Final = 100
"""The delimiter and the header are chosen from this many lines."""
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
        self._text = ""
        self._lines = 0
        """How many lines came before `_text`."""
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
        self._text += piece.decode()
        is_too_long = len(self._text) > self._row_bytes_max
        if not self._names and self._text.count("\n") < SAMPLE_LINES and not is_too_long:
            return []
        rows = self._convert(is_end=False)
        if self.wrong is None and len(self._text) > self._row_bytes_max:
            self.wrong = f"is longer than {self._row_bytes_max:,} bytes; a quote may not be closed"
        return rows

    def end(self) -> list[bytes]:
        """Return the remaining rows. Sets `wrong` if the last one is incomplete."""
        return self._convert(is_end=True)

    def _convert(self, *, is_end: bool) -> list[bytes]:
        lines = io.StringIO(self._text, newline="\n").readlines()
        unfinished = "" if is_end or not lines or lines[-1].endswith("\n") else lines.pop()
        if not self._names:
            del lines[: self._read_header(lines[:SAMPLE_LINES])]
        found, taken = [], 0
        unread = (line for line in lines)
        reader = csv.reader(unread, delimiter=self._delimiter, skipinitialspace=self._is_spaced, strict=True)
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
        self._text, self._lines = "".join(lines[taken:]) + unfinished, self._lines + taken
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
        self._delimiter = delimiter = self._delimiter or _delimiter_of(sample)
        rows = _rows_of(sample, delimiter)
        if not (used := {column for row in rows for column in row.filled}):
            self._lines += len(sample)
            return len(sample)
        header = _header_of(rows, used)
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
    reader = csv.reader(sample, delimiter=delimiter, skipinitialspace=True)
    rows: list[_Row] = []
    for cells in reader:
        rows.append(_Row(rows[-1].end if rows else 0, reader.line_num, cells))
    return rows


def _delimiter_of(sample: list[str]) -> str:
    """Return the delimiter that splits the most consecutive rows. Raises ValueError if two do."""
    runs = {}
    for delimiter in DELIMITERS:
        are_split = (len(row.cells) > 1 for row in _rows_of(sample, delimiter) if row.cells)
        runs[delimiter] = max((sum(run) for _, run in groupby(are_split)), default=0)
    first, *others = [delimiter for delimiter, run in runs.items() if run == max(runs.values())]
    if runs[first] < 2:  # there is one column, or no row below the header
        return ","
    if others:
        raise ValueError(
            f"cannot be read: cells may be separated by {first!r} or {others[0]!r}; pass --delimiter"
        )
    return first


def _header_of(rows: list[_Row], used: set[int]) -> _Row:
    """Return the first row that fills every column in use. Raises ValueError if that may be a row of data.

    Only the first of several columns needs no name, since that is how an index is exported.
    """
    named = used - {0} or used
    header = next((row for row in rows if row.filled >= named), None)
    if header is None:
        raise ValueError("cannot be read: no row has a name for each column; add the missing names")
    above, below = rows[: rows.index(header)], rows[rows.index(header) + 1 :]
    for row in reversed(above):
        if not row.filled:
            break
        if len(row.filled) >= max(2, len(used) / 2):
            raise ValueError(
                f"cannot be read: line {header.start + 1} has more cells than line {row.start + 1}. Name each"
                " column in the header, or put an empty row between a title and the header"
            )
    if _NUMBER.fullmatch(first := header.cells[min(header.filled)].strip()) and 0 in header.filled:
        raise ValueError(
            f"cannot be read: line {header.start + 1} is the first to fill each column, but begins with"
            f" {first!r}; put a row with a name for each column above it"
        )
    titles = sum(bool(row.filled) for row in above)
    are_split = [len(row.cells) > 1 for row in below if row.filled]
    heads_a_table = sum(are_split) > len(are_split) / 2
    if titles and titles + len(are_split) > 1 and not heads_a_table:
        raise ValueError(
            f"cannot be read: line {header.start + 1} may be a header below a title, or data with too many"
            " cells. Remove the title, or fix that line; for one column, pass a --delimiter that no cell has"
        )
    return header
