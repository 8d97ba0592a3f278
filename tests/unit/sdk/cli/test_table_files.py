"""`millpond produce` rejects Parquet, Avro and Arrow files, and suggests a command that converts them."""

import json
import re
import shlex
import subprocess
import sys

import fastavro
import pytest

from tests.unit.sdk.cli.reading import found, read

pl, pa, feather, parquet = (
    pytest.importorskip(name, reason="only the `dev` extra has it")
    for name in ("polars", "pyarrow", "pyarrow.feather", "pyarrow.parquet")
)
pytestmark = pytest.mark.filterwarnings("ignore:.*[Ff]eather.* deprecated")

ROWS = [{"id": 10, "city": "Łódź"}, {"id": 11, "city": "Oslo"}]
TABLE = pa.Table.from_pylist(ROWS)
FRAME = pl.DataFrame(ROWS)


def write_avro(path):
    fields = [{"name": "id", "type": "long"}, {"name": "city", "type": "string"}]
    with path.open("wb") as file:
        fastavro.writer(file, {"type": "record", "name": "Row", "fields": fields}, ROWS)


def write_stream(path):
    with pa.ipc.new_stream(str(path), TABLE.schema) as writer:
        writer.write(TABLE)


FORMATS = {
    "parquet": lambda path: parquet.write_table(TABLE, path),
    "avro": write_avro,
    "feather": lambda path: feather.write_feather(TABLE, path),
    "feather-1": lambda path: feather.write_feather(TABLE, path, version=1),
    "stream": write_stream,
}
WRITERS = FORMATS | {
    "empty-parquet": lambda path: parquet.ParquetWriter(path, TABLE.schema).close(),
    "polars-parquet": FRAME.write_parquet,
    "polars-avro": FRAME.write_avro,
    "polars-arrow": FRAME.write_ipc,
    "polars-stream": FRAME.write_ipc_stream,
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_table_file_is_rejected_unless_raw_bytes_are_requested(writer, tmp_path):
    WRITERS[writer](tmp_path / "rows")
    data = (tmp_path / "rows").read_bytes()
    for form in "lines", "text", "csv", "json", "json-values":
        for size in 1, None:
            records = read(data, form, size)
            assert records.found == []
            assert "--input json-values" in records.wrong
    assert found(data, "file") == [data]
    assert b"\n".join(found(data, "bytes")) == data.removesuffix(b"\n")


@pytest.mark.parametrize("writer", FORMATS)
def test_the_suggested_command_prints_the_rows(writer, tmp_path):
    FORMATS[writer](tmp_path / "FILE")
    command = re.search(r"python (.*) \| millpond", read((tmp_path / "FILE").read_bytes()).wrong)[1]
    printed = subprocess.check_output([sys.executable, *shlex.split(command)], cwd=tmp_path, timeout=60)
    assert list(map(json.loads, found(printed, "json-values"))) == ROWS


@pytest.mark.parametrize("size", [1, None])
@pytest.mark.parametrize(
    "line", [b"PAR1", b"PAR1,PAR2", b"Obj", b"Object 1", b"ARROW1", b"FEA1", b"\xff" * 4, b"\xff" * 20]
)
def test_a_line_that_only_begins_like_a_table_file_is_sent(line, size):
    assert found(line, size=size) == [line]
    assert found(line + b"\nnext\n", size=size) == [line, b"next"]
