"""What a Fetch makes of holes in a log, and of transactions that overlap."""

from aiokafka.record.memory_records import MemoryRecords

from millpond.wire.erasures import without_records
from millpond.wire.records.batch import Batch, Producer, encode_batch, parse_batch
from millpond_broker.core.transactions.log import Transaction, concealed, marker
from millpond_gateway.kafka.protocol.fetched import FetchedRecords


def at(offset, batch):
    return Batch(batch.header._replace(base_offset=offset), batch.data)


def records(offset, epoch=0):
    return at(offset, encode_batch([b"v"], 1, producer=Producer(7, epoch, 0), is_transactional=True))


def hole(offset, length):
    return at(offset, parse_batch(concealed(encode_batch([b"v"] * length, 1).header)))


def fetched(*batches, aborted=(), offset=0, end=100, hides_markers=True):
    """The list of aborted transactions, and each batch's offsets, kind and number of records."""
    converted = FetchedRecords(offset, has_zstd=True, hides_markers=hides_markers)
    for batch in batches:
        converted.add(batch, is_aborted=batch.header.base_offset in aborted)
    sent, found = MemoryRecords(converted.finish(end)), []
    while (batch := sent.next_batch()) is not None:
        assert batch.validate_crc()
        kind = (
            "marker" if batch.is_control_batch else "transactional" if batch.is_transactional else "ordinary"
        )
        found.append((batch.base_offset, batch.next_offset, kind, len(list(batch))))
    return converted.aborted, found


def test_holes_are_gaps_and_the_last_batch_covers_the_one_behind_it():
    _, found = fetched(hole(0, 2), hole(2, 1), records(3), hole(4, 2), records(6), hole(7, 3))
    assert found == [(3, 4, "transactional", 1), (6, 10, "transactional", 1)]


def test_a_hole_at_the_end_of_a_log_is_passed_with_a_marker():
    assert fetched(hole(4, 3)) == ([], [(6, 7, "marker", 1)])


def test_the_erased_end_of_the_last_batch_is_passed_with_a_marker_of_its_own():
    batch = without_records(at(4, encode_batch([b"v"] * 3, 1, keys=[b"k"] * 3)), [1, 2])
    assert fetched(batch, offset=4) == ([], [(4, 7, "ordinary", 1)])
    assert fetched(batch, offset=4, end=7) == ([], [(4, 5, "ordinary", 1)])
    assert fetched(batch, offset=5, end=7) == ([], [(6, 7, "marker", 1)])


def test_a_client_that_delivers_markers_gets_one_before_its_offset():
    assert fetched(hole(4, 3), offset=5, hides_markers=False) == ([], [(4, 7, "marker", 1)])
    assert fetched(hole(0, 3), hides_markers=False) == ([], [(-1, 3, "marker", 1)])


def test_committed_records_before_the_marker_of_an_aborted_transaction_are_not_skipped():
    abort = at(2, marker(Transaction(7, 0), is_committed=False))
    aborted, found = fetched(records(0), records(1, 1), abort, records(3, 1), records(4, 2), aborted={0, 4})
    assert aborted == [(7, 0), (7, 4)]
    assert [kind for _, _, kind, _ in found] == [
        "transactional",
        "ordinary",
        "marker",
        "transactional",
        "transactional",
    ]
