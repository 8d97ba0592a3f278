"""Reads the input of commands, which may have byte order marks, Windows line ends or JSON arrays.

For `millpond produce`, it splits pieces of bytes into the texts of records: lines, JSON values, rows of CSV,
or the whole input. An unexpected format, such as gzip or Parquet, is refused before anything is sent.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import BinaryIO, Final, Protocol

import click

from millpond.cli.csv_rows import CsvRows, looks_like_csv
from millpond.cli.json_values import JsonValues, is_cut_off
from millpond.cli.streams import Lines
from millpond.wire.text_files import BYTE_ORDER_MARKS, NotText, guess_encoding, mark_of, text_of

FORMS: Final = ("lines", "text", "bytes", "json", "json-values", "csv", "file")
JSON_FORMS: Final = ("json", "json-values")

RECORD_BYTES_MAX: Final = 64 << 20
"""The limit for lines, JSON values and files. No topic accepts larger records."""

_COMPRESSED_FORMATS: Final[Mapping[bytes, str]] = MappingProxyType(
    {
        b"\x1f\x8b": "compressed (gzip); unpack it first, as in: gunzip -c FILE | millpond produce …",
        b"\x28\xb5\x2f\xfd": "compressed (zstd); unpack it first, as in: zstd -dc FILE | millpond produce …",
        b"\xfd7zXZ\x00": "compressed (xz); unpack it first, as in: xz -dc FILE | millpond produce …",
        **dict.fromkeys(
            (b"BZh%d1AY&SY" % level for level in range(1, 10)),
            "compressed (bzip2); unpack it first, as in: bunzip2 -c FILE | millpond produce …",
        ),
        b"PK\x03\x04": "a ZIP archive or an Office document; unpack it, or save it as CSV, first",
    }
)
"""The first bytes of compressed files, and what to do with each format."""
_WITH_POLARS: Final = (
    "python -c \"import sys, polars as pl; pl.{}('FILE').cast({{pl.Binary: pl.String}})"
    '.write_ndjson(sys.stdout.buffer)"'
)
_WITH_PANDAS: Final = "python -c \"import pandas; print(pandas.{}('FILE').to_json(orient='records'))\""
_ARROW_MARKER: Final = b"\xff\xff\xff\xff"
_ARROW_STREAM: Final = re.compile(_ARROW_MARKER + rb"...\0[^\0]\0\0\0", re.DOTALL)
"""Other binary data can begin with the marker. In a stream, the schema's length and root offset follow it."""
_ARROW_STREAM_BYTES: Final = 12
_TABLE_FORMATS: Final[Mapping[bytes, tuple[str, str]]] = MappingProxyType(
    {
        b"PAR1\x15": ("a Parquet file", _WITH_POLARS.format("read_parquet")),
        b"Obj\x01": ("an Avro file", "python -m fastavro FILE"),
        b"ARROW1\0\0": ("an Arrow (Feather) file", _WITH_POLARS.format("read_ipc")),
        b"FEA1\0\0\0\0": ("a Feather version 1 file", _WITH_PANDAS.format("read_feather")),
        _ARROW_MARKER: ("an Arrow stream", _WITH_POLARS.format("read_ipc_stream")),
    }
)
"""The first bytes of each format, its name, and a command that prints its rows as JSON. Text can begin with
the same letters, so each signature includes the binary bytes that follow them.
"""
_BEGINNINGS: Final = (*BYTE_ORDER_MARKS, *_COMPRESSED_FORMATS, *_TABLE_FORMATS)
_SAMPLE_BYTES: Final = 1 << 16
_JSON_DOCUMENT: Final = re.compile(r'\s*(\[\s*\{\s*"|\[\s*\n|\{\s*\n\s*")')
"""The beginning of an array of objects, or of JSON that is spread over lines."""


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


class _Splitter(Protocol):
    """Splits bytes into records. Both methods raise ValueError if the input cannot be read."""

    def feed(self, piece: bytes) -> list[bytes]: ...

    def end(self) -> list[bytes]: ...


class Input:
    """Splits an input of one of the FORMS into records. With `is_chosen`, the user has named the form."""

    def __init__(self, form: str, *, is_chosen: bool = True) -> None:
        self.wrong: str | None = None
        """Why the rest of the input cannot be read, as a phrase that continues `place`: "line 7 is not
        UTF-8". The input then ends there.
        """
        self.notice: str | None = None
        """Something about the input that the user may not expect."""
        self.is_exact: Final = form == "bytes"
        """Whether records are sent as they are, even to a topic of Avro or Protobuf."""
        self._form = form
        self._is_chosen = is_chosen
        self._start: bytes | None = b""
        """The bytes that were read before the format was known."""
        self._decoder: _Decoder | None = None
        self._newlines: _NewlineConverter | None = None
        self._splitter: _Splitter = _WholeInput() if form == "file" else Lines(RECORD_BYTES_MAX)
        self._is_first = True

    def place(self, number: int) -> str:
        """Describe a record's position for error messages, such as "line 7". `number` counts from 1."""
        if self._form == "file" or self._start is not None:
            return "the input"
        unit = "record" if isinstance(self._splitter, JsonValues | CsvRows) else "line"
        return f"{unit} {number:,}"

    def feed(self, piece: bytes) -> list[bytes]:
        """Return the records that end in this piece. An empty piece is the end, and returns the rest."""
        is_end = not piece
        if self._start is not None:
            self._start += piece
            if not is_end and self._needs_more_bytes(self._start):
                return []
            piece = self._detect_format(self._start)
            if self.wrong is not None:
                return []
            self._start = None
        try:
            records = self._split(piece, is_end=is_end)
        except ValueError as error:
            self.wrong = str(error)
            return []
        self._check_line_ends(records, is_end=is_end)
        return records

    # --- the beginning -----------------------------------------------------------------------------------

    def _needs_more_bytes(self, start: bytes) -> bool:
        """Whether more bytes are needed to recognise the format."""
        if self._form in ("bytes", "file"):
            return False
        if self._form in JSON_FORMS:
            is_wide = b"\0" in start or start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            is_in_a_character = is_wide and len(start) % 4 > 0
            if is_in_a_character or not _has_line_or_array(start):
                return len(start) <= RECORD_BYTES_MAX
            if self._form == "json-values" and _may_be_lines_of_arrays(start):
                return len(start) <= _SAMPLE_BYTES
        if start.startswith(_ARROW_MARKER):
            return len(start) < _ARROW_STREAM_BYTES
        return any(len(start) < len(mark) and mark.startswith(start) for mark in _BEGINNINGS)

    def _detect_format(self, start: bytes) -> bytes:
        """Choose the decoder and splitter from the first bytes, and return them without a byte order mark."""
        if self._form in ("bytes", "file"):
            return start
        for begin, what in _COMPRESSED_FORMATS.items():
            if start.startswith(begin):
                self.wrong = f"is {what}; --input bytes sends its lines as they are"
                return b""
        for begin, (what, command) in _TABLE_FORMATS.items():
            if start.startswith(begin) and (begin != _ARROW_MARKER or _ARROW_STREAM.match(start)):
                self.wrong = (
                    f"is {what}; send its rows with: {command} | millpond produce TOPIC --input json-values"
                    " (or send it as one record with --input file)"
                )
                return b""
        mark = mark_of(start)
        if mark:
            encoding = BYTE_ORDER_MARKS[mark]
        else:
            encoding = json.detect_encoding(start[:4]) if self._form in JSON_FORMS else guess_encoding(start)
        if not mark and encoding != "utf-8" and self._form == "lines":
            self.wrong = (
                f"seems to be {encoding.upper()} without a byte order mark; --input text reads it as that,"
                " --input bytes sends its lines as they are"
            )
            return b""
        self._choose_splitter(start[len(mark) :], encoding, has_mark=bool(mark))
        return start[len(mark) :]

    def _choose_splitter(self, start: bytes, encoding: str, *, has_mark: bool) -> None:
        if encoding != "utf-8" or self._form in ("text", "csv"):
            self._decoder = _Decoder(encoding)
        if self._form in JSON_FORMS:
            text = start.decode(encoding, "replace")
            if _is_array_or_multiline_json(text) and not (self._form == "json-values" and _has_lines(text)):
                self._splitter = JsonValues(RECORD_BYTES_MAX)
        elif has_mark or self._form in ("text", "csv"):
            self._newlines = _NewlineConverter()
        if self._form == "csv":
            self._splitter = CsvRows(RECORD_BYTES_MAX)
        if not self._is_chosen:
            self.notice = _other_form_of(start[:_SAMPLE_BYTES].decode(encoding, "replace"))

    # --- the rest ----------------------------------------------------------------------------------------

    def _split(self, piece: bytes, *, is_end: bool) -> list[bytes]:
        if self._decoder is not None:
            piece = self._decoder.feed(piece, is_end=is_end)
            self.wrong = self._decoder.wrong
        if self._newlines is not None:
            piece = self._newlines.feed(piece, is_end=is_end)
        records = self._splitter.feed(piece) if piece else []
        self._copy_splitter_error()
        if is_end and self.wrong is None:
            records += self._splitter.end()
            self._copy_splitter_error()
        return records

    def _copy_splitter_error(self) -> None:
        if isinstance(self._splitter, JsonValues | CsvRows):
            self.wrong = self.wrong or self._splitter.wrong
        if isinstance(self._splitter, CsvRows):
            self.notice = self._splitter.notice

    def _check_line_ends(self, records: list[bytes], *, is_end: bool) -> None:
        """Set the notice if the first line shows that line ends remain in the values."""
        if not records or not self._is_first:
            return
        self._is_first = False
        if self._form != "lines" or self._newlines is not None or self.notice is not None:
            return
        if is_end and len(records) == 1 and b"\r" in records[0][:-1]:
            self.notice = "the only line has carriage returns in it; --input text ends lines there"
        elif records[0].endswith(b"\r"):
            self.notice = "lines end with a carriage return (CRLF), which was kept; --input text removes it"


def _other_form_of(text: str) -> str | None:
    """Return a notice if a text that is read as lines looks like one JSON document, or like CSV."""
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if _JSON_DOCUMENT.match(text):
        return "the input looks like JSON, and was read as lines; --input json-values sends each element"
    if looks_like_csv(text):
        return "the input looks like CSV, and was read as lines; --input csv sends each row as a JSON object"
    return None


def _has_line_or_array(start: bytes) -> bool:
    """Whether the text has a complete line that is not blank, or an array."""
    text = start.lstrip(b" \t\r\n\0\xef\xbb\xbf\xff\xfe")
    return text.startswith(b"[") or b"\n" in text


def _may_be_lines_of_arrays(start: bytes) -> bool:
    """Whether the text begins with an array, and has nothing after its first line yet."""
    text = start.strip(b" \t\r\n\0\xef\xbb\xbf\xff\xfe")
    return text.startswith(b"[") and b"\n" not in text


def _has_lines(text: str) -> bool:
    """Whether the first line is a whole JSON value, and more follows."""
    line, newline, _ = text.strip().partition("\n")
    try:
        return bool(newline) and json.loads(line) is not None
    except (ValueError, RecursionError):
        return False


def _is_array_or_multiline_json(text: str) -> bool:
    """Whether the JSON text is an array, or has objects that are not on a line each."""
    text = text.lstrip()
    if text.startswith("["):
        return True
    line, newline, _ = text.partition("\n")
    try:
        json.loads(line)
    except json.JSONDecodeError as error:
        is_first_of_several = error.msg == "Extra data" and line.startswith("{", error.pos)
        return line.startswith("{") and (is_first_of_several or (bool(newline) and is_cut_off(error)))
    except (ValueError, RecursionError):
        pass
    return False


class _Decoder:
    """Converts text to UTF-8. At an invalid byte it sets `wrong`, and returns the whole lines before it."""

    def __init__(self, encoding: str) -> None:
        self.wrong: str | None = None
        self._encoding = encoding
        self._decoder = codecs.getincrementaldecoder(encoding)()

    def feed(self, piece: bytes, *, is_end: bool) -> bytes:
        try:
            return self._decoder.decode(piece, is_end).encode()
        except UnicodeDecodeError as error:
            what_to_do = (
                "convert the input first, as in: iconv -f WINDOWS-1252 -t UTF-8 FILE"
                if self._encoding == "utf-8"
                else "--input bytes sends lines as they are"
            )
            self.wrong = f"is not valid {self._encoding.upper()}; {what_to_do}"
            valid = error.object[: error.start].decode(self._encoding)
            return valid[: valid.rfind("\n") + 1].encode()


class _NewlineConverter:
    """Converts CRLF and CR to newlines."""

    def __init__(self) -> None:
        self._held = b""

    def feed(self, piece: bytes, *, is_end: bool) -> bytes:
        piece = self._held + piece
        self._held = b""
        if piece.endswith(b"\r") and not is_end:  # a newline may follow
            piece = piece[:-1]
            self._held = b"\r"
        return piece.replace(b"\r\n", b"\n").replace(b"\r", b"\n")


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
