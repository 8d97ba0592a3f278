"""Files as people have them become the records that they mean, or are refused before anything is sent."""

from __future__ import annotations

import csv
import gzip
import io
import json
from contextlib import nullcontext

import click
import pytest

from millpond.cli.columns import Format, columns_of
from millpond.cli.inputs import Input, check_name_fits_lines, read_text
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


def test_the_whole_input_can_be_one_record() -> None:
    assert found(b"\xff\xfea\n\0", "file", 2) == [b"\xff\xfea\n\0"]
    assert found(b"", "file") == [b""]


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
        f"Orders\n\n{BODY}".encode(),
        'id,name,note\n007,"Ann; ""A""","two\nlines"\n8,Zoë,\n'.encode(),
        'id\tname\tnote\n007\t"Ann; ""A"""\t"two\nlines"\n8\tZoë\t\n'.encode(),
    ],
)
def test_rows_of_a_spreadsheet_become_objects_of_texts(data, size):
    assert list(map(json.loads, found(data, "csv", size))) == ROWS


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


@pytest.mark.parametrize("size", [None, 1])
def test_json_lines_of_arrays_are_not_taken_apart(size):
    assert found(b"[1,2]\n[3,4]\n", "json-values", size) == [b"[1,2]", b"[3,4]"]
    assert (
        found(b"[1,2]\n\n", "json-values", size) == found(b"[1,\n2]\n", "json-values", size) == [b"1", b"2"]
    )


@pytest.mark.parametrize("title", ["", "Orders\n\n"])
def test_a_space_after_each_comma_of_csv_belongs_to_no_cell(title):
    rows = found(f'{title}item, who, note\npen, c1, "Lee, Ann"\nink, c2, " kept"\n'.encode(), "csv")
    assert [[*json.loads(row).values()] for row in rows] == [
        ["pen", "c1", "Lee, Ann"],
        ["ink", "c2", " kept"],
    ]


def test_a_file_beyond_its_limit_is_not_read_to_its_end() -> None:
    assert read_text(io.BytesIO(b"x" * 10), 10) == "x" * 10
    file = io.BytesIO(b"x" * 100)
    with pytest.raises(click.UsageError, match="more than 10 bytes"):
        read_text(file, 10)
    assert file.tell() == 11


@pytest.mark.parametrize("size", [1, None])
def test_text_ends_at_any_line_end_and_bytes_only_at_a_line_feed(size):
    data = b"a\r\nb\rc\n\nd"
    assert found(data, "lines", size) == found(data, "text", size) == [b"a", b"b", b"c", b"", b"d"]
    assert found(data, "bytes", size) == [b"a\r", b"b\rc", b"", b"d"]


@pytest.mark.parametrize("form", ["lines", "text", "json", "csv"])
@pytest.mark.parametrize("data", [gzip.compress(b"a\n", mtime=0), "a\nb\nMünchen\n".encode("cp1252")])
def test_what_is_not_utf_8_is_rejected_unless_bytes_are_asked_for(data, form):
    records = read(data, form)
    assert records.found == []
    assert "--input bytes" in records.wrong
    assert b"\n".join(found(data, "bytes")) == data.removesuffix(b"\n")


def test_an_invalid_byte_in_a_later_piece_is_reported_with_its_line():
    records = read("abc\nd\nMünchen\n".encode("cp1252"), "lines", 4)
    assert records.found == [b"abc"]
    assert "line 3 " in records.wrong


def test_utf_16_without_a_mark_is_rejected_as_lines_and_read_as_text():
    data = "one\ntwo\n".encode("utf-16-le")
    assert "--input text" in read(data).wrong
    assert found(data, "text") == [b"one", b"two"]


@pytest.mark.parametrize("size", [1, None])
@pytest.mark.parametrize(
    "text", ['[{"value": "a"}, {"value": "b" "c"}]', '[{"value": "a"}\n{"value": "b"}]', '[{"value": "a"}']
)
def test_nothing_of_a_damaged_array_is_sent(text, size):
    records = read(text.encode(), "json", size)
    assert (records.found, records.place(1)) == ([], "record 1")
    assert records.wrong is not None


@pytest.mark.parametrize("size", [1, None])
@pytest.mark.parametrize(
    "text", ['[\n{"a": 1},\n{"a": 2},\n\n{"a": NaN}\n]', '{\n"a": 1\n}\n{"a": 2}\n{"a": NaN}\n']
)
def test_an_error_in_json_of_several_lines_names_its_line(text, size):
    assert "in line 5, near byte 7" in read(text.encode(), "json-values", size).wrong


def test_the_first_line_of_json_lines_is_read_like_the_others():
    lines = [b'{"a": NaN}', b'{"a": 1}', b'{"a": NaN}']
    assert found(b"\n".join(lines), "json-values") == lines


def test_indented_objects_are_sent_before_their_input_ends():
    records = Input("json-values")
    assert records.feed(b'{\n  "id": 1\n}\n') == [b'{\n  "id": 1\n}']
    assert records.feed(b'{\n  "id": 2\n}\n{\n  "id"') == [b'{\n  "id": 2\n}']
    assert records.feed(b": 3\n}") + records.feed(b"") == [b'{\n  "id": 3\n}']


def test_a_long_sheet_is_read_in_pieces_and_tells_what_it_left_out():
    records = read(("Export;\nid;price\n" + '1;"1,5\n2"\n' * 500).encode(), "csv", 13)
    assert records.found == [b'{"id":"1","price":"1,5\\n2"}'] * 500
    assert records.csv.summary == "columns: 'id', 'price'; skipped 1 title or header row"


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        (",Sales 2026,,\nid,name,n,day\na,Ann,3,Mon\n", [{"id": "a", "name": "Ann", "n": "3", "day": "Mon"}]),
        (",,\n,Sales 2026,\n,,\n,id,name\n,a,Ann\n", [{"id": "a", "name": "Ann"}]),
        ("Account:,Main,\n,,\nday,text,n\nMon,tea,3\n", [{"day": "Mon", "text": "tea", "n": "3"}]),
        (",name\n0,Ann\n", [{"column 1": "0", "name": "Ann"}]),
        ("Sales,\ncountry,2025\nPeru,7\n", [{"country": "Peru", "2025": "7"}]),
        (
            "Sales, May;\nitem;price\ntea;1,50\njam;2,80\n",
            [{"item": "tea", "price": "1,50"}, {"item": "jam", "price": "2,80"}],
        ),
        ("id,tags\na,x|y\n", [{"id": "a", "tags": "x|y"}]),
        ("id,name\n1,a\n\ufeffid,name\n2,", [{"id": "1", "name": "a"}, {"id": "2", "name": ""}]),
        ("item,who\npen, c1\n", [{"item": "pen", "who": " c1"}]),
        ('name\n"Lee, Cy"\nAnn\n', [{"name": "Lee, Cy"}, {"name": "Ann"}]),
        (
            'id,trace\n1,"Error\n\tat a\n\tat b\n\tat c"\n',
            [{"id": "1", "trace": "Error\n\tat a\n\tat b\n\tat c"}],
        ),
        ("\n" * 150 + "a;b\nx;y\n", [{"a": "x", "b": "y"}]),
        ("\n,,\n", []),
        ("Orders\n\nid,name\n", []),
        ("Shop,\nOrders,\nMay,\nid,name\na,Ann\n", [{"id": "a", "name": "Ann"}]),
    ],
)
def test_the_header_is_the_first_row_that_fills_every_column_in_use(text, rows):
    assert list(map(json.loads, found(text.encode(), "csv"))) == rows


@pytest.mark.parametrize(
    "text",
    [
        "City, State\tPeople\nReno, NV\t274915\n",
        "a,b\nx,y\nx,y,z\n",
        "a,b,c\nx,y,z\nx,y\n",
        "id,name,\na,Ann,x\n",
        "id,,name\na,x,\n",
        "a,a\n1,2\n",
        "1,Ann\n2,Bob\n",
        "price\n1,5\n2,5\n",
        "agent\nMozilla; Linux\nMozilla; Mac\n",
        "name\nAnn\nBob\nLee, Cy\nDan\n",
        "id,name\na,Ann\nb,Bob\n\nTotal,2,rows\n",
    ],
)
def test_nothing_of_an_ambiguous_sheet_is_sent(text):
    records = read(text.encode(), "csv")
    assert records.found == []
    assert "--delimiter" in records.wrong or text.startswith("a,a")


@pytest.mark.parametrize(("delimiter", "row"), [(";", {"a": "c", "b": ""}), (",", {"Sales": "c"})])
def test_with_a_delimiter_a_title_needs_no_empty_row_and_a_row_may_be_short(delimiter, row):
    records = Input("csv", delimiter)
    assert json.loads((records.feed(b"Sales\na;b\nc\n") + records.feed(b""))[-1]) == row


def test_the_text_after_a_stray_quote_is_parsed_a_bounded_number_of_times(monkeypatch):
    parsed, reader = [], csv.reader

    def counting(lines, **options):
        return reader((parsed.append(None) or line for line in lines), **options)

    monkeypatch.setattr(csv, "reader", counting)
    records = read(b'a,b\n1,2\n3,"x\n' + (b"4," + b"5" * 97 + b"\n") * 20_000, "csv", 1 << 14)
    assert (len(records.found), "line 3" in records.wrong) == (1, True)
    assert len(parsed) < 4 * 20_000


@pytest.mark.parametrize("form", ["lines", "json", "csv"])
def test_a_nul_is_not_text(form):
    records = read(b"PAR1\n\x15\x00\n", form)
    assert (records.found, "--input bytes" in records.wrong) == ([], True)


@pytest.mark.parametrize(
    ("name", "text", "fits"),
    [
        ("a.CSV", "a,b\n", False),
        ("a.parquet", "PAR1", False),
        ("a.json", '[\n  {"a": 1}\n]', False),
        ("a.json", '\ufeff{"a": 1}\r\n{"a": 2}', True),
        ("a.log", "[\n", True),
    ],
)
def test_a_file_whose_name_says_that_lines_are_not_its_records_needs_a_form(tmp_path, name, text, fits):
    (tmp_path / name).write_text(text)
    with nullcontext() if fits else pytest.raises(click.UsageError, match="--input"):
        check_name_fits_lines(str(tmp_path / name))


def test_a_delimiter_decides_an_ambiguous_sheet():
    records = Input("csv", ";")
    rows = records.feed(b"item;price, net\ntea;1,50\n") + records.feed(b"")
    assert list(map(json.loads, rows)) == [{"item": "tea", "price, net": "1,50"}]


@pytest.mark.parametrize("row", ["1,2,3", '3,"open'])
def test_a_later_row_that_does_not_fit_ends_the_input(row):
    records = read(("a,b\n" + "1,2\n" * 200 + f"{row}\n").encode(), "csv")
    assert len(records.found) == 200
    assert "line 202" in records.wrong
