"""Files as people have them become the records that they mean, or are refused before anything is sent."""

from __future__ import annotations

import gzip
import io
import json

import click
import pytest

from millpond.cli.columns import Format, columns_of
from millpond.cli.inputs import Input, read_text
from tests.unit.sdk.cli.reading import found, read

TEXT = "über\r\n\r\nłódź 😀\r\n"
ENCODINGS = ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"]


def encoded(text: str, encoding: str) -> bytes:
    mark = "\ufeff" if encoding.endswith("be") else ""
    return (mark + text).encode(encoding)


@pytest.mark.parametrize("size", [1, 3, None])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_file_with_a_byte_order_mark_is_read_as_text(encoding: str, size: int | None) -> None:
    expected = ["über".encode(), b"", "łódź 😀".encode()]
    data = encoded(TEXT, encoding)
    assert found(data, "lines", size) == expected
    assert found(data, "text", size) == expected
    assert found(data, "bytes", size) == data.removesuffix(b"\n").split(b"\n")


@pytest.mark.parametrize("size", [1, None])
def test_without_a_mark_lines_keep_their_bytes_and_text_ends_at_any_line_end(
    size: int | None,
) -> None:
    data = b"a\r\nb\rc\n\nd"
    assert found(data, "lines", size) == [b"a\r", b"b\rc", b"", b"d"]
    assert found(data, "text", size) == [b"a", b"b", b"c", b"", b"d"]


@pytest.mark.parametrize("data", [b"a\r\nb\r\n", b"a\rb\rc"])
def test_carriage_returns_that_were_kept_are_reported(data: bytes) -> None:
    assert "--input text" in str(read(data).notice)
    assert read(data, "text").notice is None
    assert read(data, "bytes").notice is None
    assert read(b"a\nb\r\n").notice is None


def test_the_whole_input_can_be_one_record() -> None:
    assert found(b"\xff\xfea\n\0", "file", 2) == [b"\xff\xfea\n\0"]
    assert found(b"", "file") == [b""]


@pytest.mark.parametrize("form", ["lines", "text", "json"])
@pytest.mark.parametrize(
    ("data", "wrong"),
    [
        (gzip.compress(b"a\n", mtime=0), "compressed .gzip.; unpack it first"),
        (b"PK\x03\x04\x14\0\n", "Office document"),
        (b"BZh91AY&SY", "bunzip2"),
    ],
)
def test_a_compressed_file_is_refused_unless_bytes_are_asked_for(data: bytes, wrong: str, form: str) -> None:
    records = read(data, form, 1)
    assert records.found == []
    assert records.place(1) == "the input"
    assert wrong.replace(".gzip.", "(gzip)") in str(records.wrong)
    assert b"\n".join(found(data, "bytes")) == data.removesuffix(b"\n")


def test_utf_16_without_a_mark_is_refused_as_lines_and_read_as_text() -> None:
    data = "one\ntwo\n".encode("utf-16-le")
    assert "UTF-16-LE without a byte order mark; --input text" in str(read(data).wrong)
    assert found(data, "text") == [b"one", b"two"]


def test_text_in_another_encoding_is_refused_at_its_line() -> None:
    records = read("a\nb\nMünchen\n".encode("cp1252"), "text")
    assert records.found == [b"a", b"b"]
    assert str(records.wrong).startswith("is not valid UTF-8; convert the input first")


RECORDS = [{"value": "a"}, {"value": 'ü],"\n', "key": "k"}, {"value": None, "headers": {"h": "1"}}]


@pytest.mark.parametrize("size", [1, 7, None])
@pytest.mark.parametrize(
    "text",
    [
        "\n".join(map(json.dumps, RECORDS)),
        "\r\n\r\n".join(map(json.dumps, RECORDS)) + "\r\n\r\n",
        json.dumps(RECORDS),
        json.dumps(RECORDS, indent=2, ensure_ascii=False) + "\n",
        "\n".join(json.dumps(record, indent=4) for record in RECORDS),
        "".join(map(json.dumps, RECORDS)),
        "\r".join(map(json.dumps, RECORDS)),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_is_an_object_a_line_an_array_or_objects_over_several_lines(
    text: str, encoding: str, size: int | None
) -> None:
    texts = found(text.encode(encoding), "json", size)
    assert [json.loads(each) for each in texts if each.strip()] == RECORDS
    columns, refused = columns_of(texts, Format(json=True), 1)
    assert refused is None
    assert list(columns.values) == [b"a", 'ü],"\n'.encode(), None]


@pytest.mark.parametrize(
    ("text", "records", "wrong"),
    [
        ('[{"value": "a"}, {"value": "b" "c"}]', 1, "is not JSON: Expecting ',' delimiter in line 1"),
        ('[{"value": "a"}\n{"value": "b"}]', 1, "has no comma before it"),
        ('[{"value": "a"},\n{"value": ', 1, "is not JSON: Expecting value in line 2"),
        ('[{"value": "a"}', 1, "is missing: the input ends before the array does"),
    ],
)
def test_an_array_that_is_damaged_is_refused_behind_what_could_be_read(
    text: str, records: int, wrong: str
) -> None:
    for size in (1, None):
        result = read(text.encode(), "json", size)
        assert len(result.found) == records
        assert result.wrong == wrong
        assert result.place(records + 1) == f"record {records + 1}"


def test_blank_lines_between_records_are_skipped_and_lines_keep_their_numbers() -> None:
    columns, refused = columns_of([b"a:1", b"", b" ", b"b:2", b"x"], Format(json=False, separator=b":"), 10)
    assert (columns.values, columns.keys, columns.numbers) == ([b"1", b"2"], [b"a", b"b"], [10, 13])
    assert refused is not None
    assert refused.number == 14


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_a_whole_file_is_the_same_text_in_each_encoding_and_with_any_line_ends(encoding):
    data = "// price\r// in é\r\n{}\n".encode(encoding)
    assert read_text(io.BytesIO(data)) == "// price\n// in é\n{}\n"


def test_a_whole_file_in_an_encoding_of_windows_is_refused_by_its_line():
    with pytest.raises(click.UsageError, match="the input: line 2 is not UTF-8"):
        read_text(io.BytesIO("{}\né\n".encode("cp1252")))


ROWS = [{"id": "007", "name": 'Ann; "A"', "note": "two\nlines"}, {"id": "8", "name": "Zoë", "note": ""}]
BODY = 'id;name;note\n007;"Ann; ""A""";"two\nlines"\n8;Zoë;\n'


@pytest.mark.parametrize("size", [None, 1, 7])
@pytest.mark.parametrize(
    "data",
    [
        BODY.encode(),
        BODY.replace("\n", "\r\n").encode("utf-8-sig"),
        BODY.encode("utf-16"),
        f"sep=;\n{BODY}".encode(),
        f"Orders, May;;\n;;\n{BODY};;\n\n".encode(),
        f"Orders\n\n{BODY}".removesuffix(";\n").encode(),
        'id,name,note\n007,"Ann; ""A""","two\nlines"\n8,Zoë,\n'.encode(),
        'id\tname\tnote\n007\t"Ann; ""A"""\t"two\nlines"\n8\tZoë\t\n'.encode(),
    ],
)
def test_rows_of_a_spreadsheet_become_objects_of_texts(data, size):
    assert list(map(json.loads, found(data, "csv", size))) == ROWS


def test_a_long_sheet_is_read_in_pieces_and_tells_what_it_left_out():
    records = read(("Export\nid;price\n" + '1;"1,5\n2"\n' * 500).encode(), "csv", 13)
    assert records.found == [b'{"id":"1","price":"1,5\\n2"}'] * 500
    assert "'Export' on, was not sent" in records.notice


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a,b\n1,2\n1,2,3\n", "3 cells in line 3"),
        ('a,b\n1,2\n3,"open\n', "quote is not closed in the row that begins in line 3"),
        ("a,a\n1,2\n", "has 'a' 2 times"),
        ("1,Ann\n2,Bob\n", "begins with '1'; put a row of names above it"),
        ("price\n1,5\n2,5\n3,5\n4,5\n", "2 cells in line 2"),
        ("id,name\n1,a,b,c,d\n2,e,f,g,h\n", "5 cells in line 2"),
    ],
)
def test_a_row_that_does_not_fit_ends_the_input(text, reason):
    assert reason in read(text.encode(), "csv").wrong


@pytest.mark.parametrize(
    ("text", "firsts", "notice"),
    [
        ("id,name\n1,a\n\ufeffid,name\n2,b\n", ["1", "2"], "line 3 repeats the header"),
        ("id,name,price\n1,a,5\n2,b", ["1", "2"], "line 3 is the first with fewer cells"),
        ("Ann,19.99\nBob,5\n", ["Bob"], "'Ann, 19.99' was taken for the header"),
        ("id,name,,,\n1,a,x,y,z\n2,b,x,y,z\n", ["1", "2"], ""),
    ],
)
def test_no_row_is_left_out_or_filled_in_silently(text, firsts, notice):
    records = read(text.encode(), "csv")
    assert [next(iter(json.loads(each).values())) for each in records.found] == firsts
    assert notice in (records.notice or "")


def test_elements_of_an_array_are_values_with_their_numbers_as_written():
    texts = found(
        b'[\n  {\n    "id": 1.10,\n    "name": "a  b"\n  },\n  {"id": null}, {"no": 1}]', "json-values"
    )
    columns, refused = columns_of(texts, Format(json=False, is_document=True, key_field="id"), 1)
    assert (columns.values, columns.keys) == (
        [b'{"id": 1.10,"name": "a  b"}', b'{"id": null}'],
        [b"1.10", None],
    )
    assert refused == (3, "has no field 'id'; it has 'no'")


@pytest.mark.parametrize(
    ("text", "form"),
    [
        ('[{"id": 1}]', "json-values"),
        ('{\n  "id": 1\n}\n', "json-values"),
        (f"Orders\n{BODY}", "csv"),
        ('{"id": 1, "a": 2}\n{"id": 2, "a": 3}\n', None),
        ("[INFO] up, at last\n[INFO] down, again\n", None),
        ("BZh is text\n", None),
    ],
)
def test_an_input_that_is_read_as_lines_says_what_it_looks_like(text, form):
    records = Input("lines", is_chosen=False)
    assert records.feed(text.encode()) + records.feed(b"")
    assert (records.notice and records.notice.partition("--input ")[2].split()[0]) == form


@pytest.mark.parametrize("size", [None, 1])
def test_json_lines_of_arrays_are_not_taken_apart(size):
    assert found(b"[1,2]\n[3,4]\n", "json-values", size) == [b"[1,2]", b"[3,4]"]
    assert (
        found(b"[1,2]\n\n", "json-values", size) == found(b"[1,\n2]\n", "json-values", size) == [b"1", b"2"]
    )


@pytest.mark.parametrize("title", ["", "Orders\n"])
def test_a_space_after_each_comma_of_csv_belongs_to_no_cell(title):
    rows = found(f'{title}item, who, note\npen, c1, "Lee, Ann"\nink, c2, " kept"\n'.encode(), "csv")
    assert [[*json.loads(row).values()] for row in rows] == [
        ["pen", "c1", "Lee, Ann"],
        ["ink", "c2", " kept"],
    ]


def test_spaces_that_the_header_lacks_are_kept_and_mentioned():
    records = read(b"item,who\npen, c1\n", "csv")
    assert json.loads(records.found[0])["who"] == " c1"
    assert "spaces" in records.notice


def test_a_file_beyond_its_limit_is_not_read_to_its_end() -> None:
    assert read_text(io.BytesIO(b"x" * 10), 10) == "x" * 10
    file = io.BytesIO(b"x" * 100)
    with pytest.raises(click.UsageError, match="more than 10 bytes"):
        read_text(file, 10)
    assert file.tell() == 11
