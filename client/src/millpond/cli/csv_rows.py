"""Reads CSV as spreadsheets save it. Each row below the header becomes a JSON object of strings."""

from __future__ import annotations

import codecs
import csv
import io
import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import zip_longest
from typing import Final

DELIMITERS: Final = ",;\t|"
SAMPLE_LINES: Final = 50
"""The delimiter and the header are chosen once this many lines have been read."""
_STATED_DELIMITER: Final = re.compile(r'"?sep=(.)"?\n')
"""A first line such as `sep=;`, which tells Excel the delimiter."""
_NUMBER: Final = re.compile(r"[-+]?\d[\d.,:/ TZ+-]*")
"""Matches a cell that looks like a number, a date or a time, and so not like a column's name."""
_NAME: Final = re.compile(r"[^\W\d][\w .()/%-]{0,40}")


def looks_like_csv(text: str) -> bool:
    """Whether the text begins with a row of short names, and has further rows of the same width."""
    text = text[: text.rfind("\n") + 1]
    delimiter = _guess_delimiter(text)
    rows = _sample_rows(text, delimiter)
    header, *others = rows[_count_title_rows(rows) :] or [[]]
    are_names = len(header) > 1 and all(_NAME.fullmatch(name) for name in header)
    return are_names and bool(others) and all(len(row) == len(header) for row in others)


class CsvRows:
    """Splits CSV into rows, piece by piece. The pieces are UTF-8, with line feeds as line ends."""

    def __init__(self, row_bytes_max: int) -> None:
        self.wrong: str | None = None
        """Why the next row cannot be read."""
        self.notice: str | None = None
        """Which rows were left out, or were read in a way that the user may not expect."""
        csv.field_size_limit(row_bytes_max)
        self._notes: dict[str, str] = {}
        self._row_bytes_max = row_bytes_max
        self._utf8 = codecs.getincrementaldecoder("utf-8")()
        self._text = ""
        self._lines = 0
        """How many lines came before `_text`."""
        self._delimiter = ""
        self._is_spaced = False
        """Whether a space follows each delimiter, and belongs to no cell."""
        self._titles = 0
        """How many rows above the header are still to come."""
        self._names: list[str] | None = None

    def feed(self, piece: bytes) -> list[bytes]:
        """Return the rows that end in this piece. Sets `wrong` at the first invalid one."""
        self._text += self._utf8.decode(piece)
        is_too_long = len(self._text) > self._row_bytes_max
        if not self._delimiter and self._text.count("\n") < SAMPLE_LINES and not is_too_long:
            return []
        rows = self._convert(is_end=False)
        if self.wrong is None and len(self._text) > self._row_bytes_max:
            self.wrong = f"is longer than {self._row_bytes_max:,} bytes; a quote may not be closed"
        return rows

    def end(self) -> list[bytes]:
        """Return the remaining rows. Sets `wrong` if the last one is incomplete."""
        return self._convert(is_end=True)

    def _convert(self, *, is_end: bool) -> list[bytes]:
        if not self._delimiter:
            self._choose_layout()
        found = []
        for line, cells in self._take_rows(is_end=is_end):
            if self._titles:
                self._titles -= 1
            elif self._names is None:
                self._take_header(cells)
            elif any(cells[len(self._names) :]):
                self.wrong = f"has {len(cells)} cells in line {line:,}, and the header has {len(self._names)}"
            elif len(cells) > 1 and _names_of(cells) == self._names:  # as in files that were joined
                self._note("header", f"line {line:,} repeats the header, and such lines were not sent")
            else:
                if len(cells) < len(self._names):
                    self._note(
                        "short",
                        f"line {line:,} is the first with fewer cells than the header; they were left empty",
                    )
                if not self._is_spaced and len(cells) > 1 and all(cell[:1] == " " for cell in cells[1:]):
                    self._note(
                        "spaces",
                        f"line {line:,}, unlike the header, has spaces before its cells; they were kept",
                    )
                row = dict(zip_longest(self._names, cells[: len(self._names)], fillvalue=""))
                found.append(json.dumps(row, ensure_ascii=False, separators=(",", ":")).encode())
            if self.wrong is not None:
                break
        return found

    def _choose_layout(self) -> None:
        if stated := _STATED_DELIMITER.match(self._text):
            self._text = self._text[stated.end() :]
            self._lines = 1
        self._delimiter = stated[1] if stated else _guess_delimiter(self._text)
        self._is_spaced = _is_spaced(self._text, self._delimiter)
        rows = _sample_rows(self._text, self._delimiter)
        self._titles = _count_title_rows(rows)
        if self._titles:
            header = ", ".join(rows[self._titles])
            self._note(
                "title", f"the header is {header!r}; the text above it, from {rows[0][0]!r} on, was not sent"
            )

    def _note(self, kind: str, text: str) -> None:
        """Add the first text of each kind to the notice."""
        self._notes.setdefault(kind, text)
        self.notice = "; ".join(self._notes.values())

    def _take_header(self, cells: list[str]) -> None:
        self._names = _names_of(cells)
        name, count = Counter(self._names).most_common(1)[0]
        if count > 1:
            self.wrong = f"cannot be read: the header has {name!r} {count} times, or the file has no header"
        elif _NUMBER.fullmatch(self._names[0]):
            self.wrong = (
                f"cannot be read: the file begins with {self._names[0]!r}; put a row of names above it"
            )
        elif any(_NUMBER.fullmatch(name) for name in self._names):
            self._note("numbers", f"the row {', '.join(cells)!r} was taken for the header, and was not sent")

    def _take_rows(self, *, is_end: bool) -> Iterator[tuple[int, list[str]]]:
        """Yield the complete rows that are not blank, each with the number of its first line."""
        lines = io.StringIO(self._text, newline="\n").readlines()
        unfinished = "" if is_end or not lines or lines[-1].endswith("\n") else lines.pop()
        reader = csv.reader(lines, delimiter=self._delimiter, skipinitialspace=self._is_spaced, strict=True)
        taken = 0
        try:
            for cells in reader:
                first, taken = self._lines + taken + 1, reader.line_num
                if any(cell.strip() for cell in cells):
                    yield first, cells
        except csv.Error as error:
            is_open = "unexpected end" in str(error)
            if is_end or not is_open:
                reason = "a quote is not closed" if is_open else error
                self.wrong = (
                    f"is not CSV: {reason} in the row that begins in line {self._lines + taken + 1:,}"
                )
        self._text, self._lines = "".join(lines[taken:]) + unfinished, self._lines + taken


def _names_of(cells: list[str]) -> list[str]:
    return [name.lstrip("\ufeff").strip() or f"column {number}" for number, name in enumerate(cells, 1)]


def _is_spaced(text: str, delimiter: str) -> bool:
    """Whether every name in the header, except the first, has a space before it."""
    rows = _read_rows(text, delimiter, is_spaced=False)
    names = rows[_count_title_rows(_read_rows(text, delimiter, is_spaced=True)) :][:1] or [[]]
    return len(names[0]) > 1 and all(name.startswith(" ") for name in names[0][1:] if name)


def _sample_rows(text: str, delimiter: str) -> list[list[str]]:
    """Return the first rows that are not blank."""
    return _read_rows(text, delimiter, is_spaced=_is_spaced(text, delimiter))


def _read_rows(text: str, delimiter: str, *, is_spaced: bool) -> list[list[str]]:
    rows: list[list[str]] = []
    with suppress(csv.Error):  # reported when the row is converted
        for cells in csv.reader(
            io.StringIO(text, newline="\n"), delimiter=delimiter, skipinitialspace=is_spaced
        ):
            if any(cell.strip() for cell in cells):
                rows.append(cells)
            if len(rows) == SAMPLE_LINES:
                break
    return rows


def _guess_delimiter(text: str) -> str:
    """Return the delimiter that gives most rows the same number of cells, and of those the most cells."""

    def fit(delimiter: str) -> tuple[int, int]:
        widths = Counter(len(row) for row in _sample_rows(text, delimiter) if len(row) > 1)
        return max(((count, width) for width, count in widths.items()), default=(0, 0))

    return max(DELIMITERS, key=fit)


def _count_title_rows(rows: list[list[str]]) -> int:
    """Return how many title rows stand above the header. A title row has text in its first column, and fills
    at most half as many cells as the widest row.
    """
    filled = [sum(bool(cell.strip()) for cell in row) for row in rows]
    width = max(filled, default=0)
    if sum(len(row) > 1 for row in rows) * 2 < min(len(rows), 4):  # one column, with a stray delimiter
        return 0
    count = next((at for at, row in enumerate(rows) if filled[at] * 2 > width or not row[0].strip()), 0)
    # If a number follows, the supposed title was a narrow header, and this row is data.
    return 0 if count and _NUMBER.fullmatch(rows[count][0].strip()) else count
