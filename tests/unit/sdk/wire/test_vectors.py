"""The SDK agrees with the test vectors that the Go client checks too, and that any other client can use."""

import json
from pathlib import Path

import pytest
from msgspec import Raw

from millpond._jobs.call import TaskInfo, key_of
from millpond._jobs.output.encoding import Note, decode_line, first_cursor
from millpond._jobs.output.stored import decode_output
from millpond.tasks._rules.schemas import Declaration, check_types
from millpond.wire.companions import companion_id
from millpond.wire.errors import ERRORS, InvalidArguments, MillpondError
from millpond.wire.fair import FAIR
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.records.batch import Producer, decode_batch, encode_batch, parse_batch

VECTORS = json.loads((Path(__file__).parents[4] / "client/go/testdata/vectors.json").read_text("utf-8"))


def hex_of(data):
    return None if data is None else data.hex()


@pytest.mark.parametrize("vector", VECTORS["batches"], ids=lambda vector: vector["name"])
def test_a_batch_has_its_records_and_a_canonical_one_is_encoded_to_the_same_bytes(vector):
    batch = parse_batch(bytes.fromhex(vector["hex"]))
    decoded = decode_batch(batch)
    assert batch.header.next_offset == vector["next_offset"]
    assert vector["records"] == [
        {
            "offset": record.offset,
            "timestamp": record.timestamp,
            "key": hex_of(record.key),
            "value": hex_of(record.value),
            "headers": [[name, value.hex()] for name, value in record.headers.multi_items()],
        }
        for record in decoded.records("", 0)
    ]
    if vector["canonical"]:
        values, keys, headers, timestamps, _ = decoded
        again = encode_batch(values, timestamps, keys=keys, headers=headers, producer=Producer(7, 1, 5))
        assert again.data == batch.data


@pytest.mark.parametrize("vector", VECTORS["bad_batches"], ids=lambda vector: vector["name"])
def test_a_bad_batch_is_refused(vector):
    with pytest.raises(MillpondError) as refused:
        decode_batch(parse_batch(bytes.fromhex(vector["hex"])))
    assert refused.value.code == vector["error"]


def test_keys_have_their_partitions():
    assert {each["key_hash"] for each in VECTORS["partitions"]} == set(KEY_HASHES)
    for each in VECTORS["partitions"]:
        place = KEY_HASHES[each["key_hash"]]
        assert place(bytes.fromhex(each["key"]), each["partitions"]) == each["partition"]


def test_companions_are_known_by_their_ids():
    for each in VECTORS["companions"]:
        made = companion_id(bytes.fromhex(each["id"]), bytes.fromhex(each["owner"]))
        assert (made.hex() == each["id"]) == each["is_companion"]


def test_jobs_take_turns_by_these_digests():
    task = TaskInfo(name="t", queue="q", keep=1)
    for each in VECTORS["fair"]:
        arguments = json.dumps(each["arguments"]).encode()
        assert key_of(task, each["template"], arguments, FAIR)[:16] == each["digest"]


@pytest.mark.parametrize("vector", VECTORS["arguments"])
def test_schemas_refuse_these_arguments(vector):
    """Only the Go client makes `filled` of the arguments. Other callers can write an empty list."""
    schemas = tuple(Raw(json.dumps(VECTORS["schemas"][name])) for name in vector["schemas"])
    task, refused = Declaration(name="t", queue="q", keep=1, schemas=schemas), None
    try:
        check_types(task, json.dumps(vector["given"]).encode())
    except InvalidArguments as error:
        refused = error.argument + error.reason.partition("`$")[2].rstrip("`")
    assert refused == vector.get("refused")


@pytest.mark.parametrize("vector", VECTORS["outputs"])
def test_the_items_and_marks_of_an_output_have_these_cursors(vector):
    head = decode_output(vector["head"].encode())
    assert head.start == first_cursor(head.name)
    cursors = [
        str(head.start.after(head.lines[:count]))
        for count, line in enumerate(map(decode_line, head.lines), 1)
        if not isinstance(line, Note) or line.withdrawn
    ]
    assert cursors == vector["cursors"]


def test_every_error_is_listed_with_what_a_client_does_about_it():
    """A new error needs a line in the file, and its place in the sets of client/go/errors.go."""
    assert VECTORS["errors"] == [
        {"number": kind.number, "name": kind.code, "retriable": kind.retriable, "outcome": kind.outcome}
        for kind in sorted(ERRORS.values(), key=lambda kind: kind.number)
    ]
