"""`millpond produce` rejects Parquet, Avro and Arrow files as text."""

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


WRITERS = {
    "parquet": lambda path: parquet.write_table(TABLE, path),
    "avro": write_avro,
    "feather": lambda path: feather.write_feather(TABLE, path),
    "feather-1": lambda path: feather.write_feather(TABLE, path, version=1),
    "stream": write_stream,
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
        records = read(data, form)
        assert records.found == []
        assert "--input file" in records.wrong
    assert found(data, "file") == [data]
    assert b"\n".join(found(data, "bytes")) == data.removesuffix(b"\n")
