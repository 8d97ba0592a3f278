"""Reads the input of commands.

For `millpond produce`, it splits pieces of bytes into the texts of records: lines, JSON values, rows of CSV,
or the whole input.
"""

from __future__ import annotations

import codecs
import io
import json
from pathlib import Path
from typing import BinaryIO, Final, Protocol

import click

from millpond.cli.csv_rows import CsvRows
from millpond.cli.json_values import JsonValues
from millpond.cli.streams import Lines
from millpond.wire.text_files import NotText, text_of

FORMS: Final = ("lines", "text", "bytes", "json", "json-values", "csv", "file")

RECORD_BYTES_MAX: Final = 64 << 20
"""The limit for lines, rows and files. No topic accepts larger records."""


def read_text(file: BinaryIO, bytes_max: int | None = None, *, advice: str = "") -> str:
    """Return a whole file of text in any Unicode encoding, with each line end as a line feed."""
    name = getattr(file, "name", "the input")
    data = file.read() if bytes_max is None else file.read(bytes_max + 1)
    if bytes_max is not None and len(data) > bytes_max:
        raise click.UsageError(f"{name} has more than {bytes_max:,} bytes{advice}")
    try:
        return text_of(data)
    except NotText as error:
        raise click.UsageError(f"{name}: {error}") from None


def check_name_fits_lines(file: str) -> None:
    """Raise UsageError if a file's name says that its lines are not its records."""
    path = Path(file)
    suffix = path.suffix.lower()
    if suffix == ".csv":
        raise click.UsageError(f"{file} is CSV: pass --input csv for its rows, or --input lines")
    if suffix == ".parquet":
        raise click.UsageError(f"{file} is Parquet: convert it to JSON Lines or CSV, or pass --input file")
    if suffix == ".json" and path.is_file():  # a pipe can be read only once
        with path.open("rb") as opened:
            start = opened.read(RECORD_BYTES_MAX)
        line = start.decode(json.detect_encoding(start), "replace").lstrip().partition("\n")[0]
        if line and not _is_one_value(line):
            raise click.UsageError(
                f"the lines of {file} are not JSON values: pass --input json-values for the elements of an"
                " array, --input json for records with keys, --input file for one record, or --input lines"
            )


class _Splitter(Protocol):
    """Splits bytes into records. Both methods raise ValueError if the input cannot be read."""

    def feed(self, piece: bytes) -> list[bytes]: ...

    def end(self) -> list[bytes]: ...


class Input:
    """Splits an input of one of the FORMS into records. `delimiter` is for CSV."""

    def __init__(self, form: str, delimiter: str | None = None) -> None:
        self.wrong: str | None = None
        """Why the rest of the input cannot be read, as a phrase that continues `place`: "line 7 is longer
        than …". The input then ends there.
        """
        self.is_exact: Final = form == "bytes"
        """Whether records are sent as they are, even to a topic of Avro or Protobuf."""
        self.csv: Final = CsvRows(RECORD_BYTES_MAX, delimiter) if form == "csv" else None
        self._form = form
        self._decoder = None if form in ("bytes", "file") else _Decoder(needs_mark=form == "lines")
        self._splitter: _Splitter = self.csv or (_WholeInput() if form == "file" else Lines(RECORD_BYTES_MAX))
        self._json_start = bytearray() if form.startswith("json") else None
        """The text that was read before it was known whether each line is a value."""

    def place(self, number: int) -> str:
        """Describe a record's position for error messages, such as "line 7". `number` counts from 1."""
        if self._form == "file":
            return "the input"
        return f"{'line' if isinstance(self._splitter, Lines) else 'record'} {number:,}"

    def feed(self, piece: bytes) -> list[bytes]:
        """Return the records that end in this piece. An empty piece is the end, and returns the rest."""
        is_end, records = not piece, []
        try:
            if self._decoder is not None:
                piece = self._decoder.feed(piece)
            if self._json_start is not None:
                piece = self._choose_json_splitter(self._json_start, piece, is_end=is_end)
            if piece:
                records = self._splitter.feed(piece)
            if is_end and not (self.csv and self.csv.wrong):
                records += self._splitter.end()
        except NotText as error:
            self.wrong = f"and the rest were not sent: {error}, or use --input bytes or --input file"
        except ValueError as error:
            self.wrong = str(error)
        if self.csv is not None:
            self.wrong = self.wrong or self.csv.wrong
        return records

    def _choose_json_splitter(self, start: bytearray, piece: bytes, *, is_end: bool) -> bytes:
        """Return the text so far once its first line shows whether it is JSON Lines, and until then none."""
        start += piece
        line, newline, _ = start.lstrip().partition(b"\n")
        is_array = line.startswith(b"[")
        if not (newline or is_array or is_end or len(start) > RECORD_BYTES_MAX):
            return b""
        if is_array or (line.startswith(b"{") and not _is_one_value(line)):
            self._splitter = JsonValues(keeps_lines=self._form == "json-values")
        self._json_start = None
        return bytes(start)


def _is_one_value(line: bytearray | str) -> bool:
    """Whether a line is a whole JSON value. It may have NaN, as every other line may."""
    try:
        json.loads(line)
    except (ValueError, RecursionError):
        return False
    return True


class _Decoder:
    """Converts text to UTF-8 with line feeds. `needs_mark`: other encodings need a byte order mark."""

    def __init__(self, *, needs_mark: bool) -> None:
        self._needs_mark = needs_mark
        self._start = b""
        self._decoder: io.IncrementalNewlineDecoder | None = None
        self._lines = 0

    def feed(self, piece: bytes) -> bytes:
        """Convert the next piece; an empty one is the end. Raises NotText."""
        is_end = not piece
        if self._decoder is None:
            piece = self._start = self._start + piece
            if len(piece) < len(codecs.BOM_UTF32) and b"\n" not in piece and not is_end:
                return b""
            encoding = json.detect_encoding(piece)
            if self._needs_mark and encoding.endswith(("-le", "-be")):
                raise NotText(f"it may be {encoding.upper()}; use --input text if it is")
            self._decoder = io.IncrementalNewlineDecoder(
                codecs.getincrementaldecoder(encoding)(), translate=True
            )
        try:
            text = self._decoder.decode(piece, is_end).encode()
        except UnicodeDecodeError as error:
            raise NotText.of(error, self._lines) from None
        if (at := text.find(0)) >= 0:
            line = self._lines + text.count(b"\n", 0, at) + 1
            raise NotText(f"line {line:,} has a NUL byte, so it is not text; convert it")
        self._lines += text.count(b"\n")
        return text


class _WholeInput:
    """A splitter that yields the whole input as one record."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._size = 0

    def feed(self, piece: bytes) -> list[bytes]:
        self._pieces.append(piece)
        self._size += len(piece)
        if self._size > RECORD_BYTES_MAX:
            raise ValueError(f"is larger than {RECORD_BYTES_MAX:,} bytes, the maximum size of a record")
        return []

    def end(self) -> list[bytes]:
        return [b"".join(self._pieces)]
