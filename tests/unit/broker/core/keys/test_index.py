"""The key index against a dictionary, for any log (rule K1)."""

from __future__ import annotations

from random import Random

import pytest

from millpond._jobs.owner.change import Write
from millpond.wire.companions import EXPIRES
from millpond.wire.jobs import MARK, Mark, mark_in
from millpond.wire.records.batch import Batch, Producer, encode_batch
from millpond.wire.records.record import Headers
from millpond_broker.core.keys.entries import DELETED, NEVER, KeyEntries
from millpond_broker.core.keys.index import STEP_RECORDS, KeyIndex, digest_of
from millpond_broker.core.transactions.log import LogTransactions, Transaction, marker
from millpond_broker.storage.job_records import batch_of, changes_of
from tests.unit.broker.core.keys.logs import Log


@pytest.mark.parametrize("seed", range(3))
def test_entries_hold_what_a_dictionary_would_while_they_grow_and_expire(seed):
    random, entries, model = Random(seed), KeyEntries(), {}
    digests = [digest_of(b"%d" % number) for number in range(3000)]
    for version in range(1, 10_000):
        digest = random.choice(digests)
        if random.random() < 0.2:
            entries.put(digest, version, DELETED)
            model.pop(digest, None)
        else:
            model[digest] = version, random.choice((NEVER, random.randrange(1000)))
            entries.put(digest, *model[digest])
    assert entries.count == len(model)
    assert [entries.get(digest) for digest in digests] == [
        model.get(digest, (0, NEVER)) for digest in digests
    ]
    for now_ms in (10, 10, 500):
        found = [version for step in entries.expired(now_ms) for version in step]
        assert sorted(found) == sorted(version for version, at in model.values() if at <= now_ms)
        assert entries.next_expiry_ms == min(at for _, at in model.values())


def test_bytes_that_span_two_entries_are_not_taken_for_a_key():
    entries = KeyEntries()
    entries.put(b"a" * 16, 1, 2)
    assert entries.get((1).to_bytes(8, "little") + (2).to_bytes(8, "little")) == (0, NEVER)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.simulations
def test_an_index_has_the_latest_committed_record_however_late_it_reads_the_log(seed):
    random, log, following = Random(seed), Log(), KeyIndex(0)
    keys, records, outcomes, epochs = (b"a", b"b", b"c"), [], {None: True}, {1: 0, 2: 0}
    for _ in range(60):
        producer_id = random.choice((None, 1, 2))
        name = producer_id and Transaction(producer_id, epochs[producer_id])
        if name and random.random() < 0.4:
            outcomes[name] = random.random() < 0.5
            epochs[producer_id] += 1
            log.append(marker(name, is_committed=outcomes[name]))
        else:
            key, value = random.choice(keys), random.choice((b"v", b"v", None))
            records.append((key, log.end + 1 if value else 0, name))
            producer = Producer(*name, 0) if name else Producer()
            log.append(encode_batch([value], 0, keys=[key], producer=producer, is_transactional=bool(name)))
        for index in (log.apply_to(following), log.apply_to(KeyIndex(0))):
            for key in keys:
                its = [
                    (version, name)
                    for found, version, name in records
                    if found == key and outcomes.get(name, True)
                ]
                version, name = its[-1] if its else (0, None)
                assert index.is_locked(digest_of(key)) == (name not in outcomes)
                assert name not in outcomes or index.entries.get(digest_of(key))[0] == version


@pytest.mark.parametrize("batch_records", [1, 7, 3 * STEP_RECORDS])
def test_an_index_has_the_marks_of_the_latest_records_however_they_are_batched(batch_records):
    random, log = Random(1), Log()
    usual = b"00", b"01", b"10", b"11", b"00 3", b"01 0", b"10 9", b"11 4", b"10 0 tentative", b"11 tentative"
    odd = b"", b"2", b"10 ", b"10 -1", b"10 1_0", b"11 4 of a later version", b"10 " + b"9" * 19
    records = [
        (
            b"%d" % random.randrange(500),
            random.choice((b"v", b"v", None)),
            random.choice((*usual, *odd, None)),
        )
        for _ in range(1500)
    ]
    for start in range(0, len(records), batch_records):
        keys, values, texts = zip(*records[start : start + batch_records], strict=True)
        headers = [Headers([] if text is None else [(MARK, text)]) for text in texts]
        log.append(encode_batch(values, 0, keys=keys, headers=headers))
    latest = {key: (version, value, text) for version, (key, value, text) in enumerate(records, 1)}
    current = {version: mark_in(text or b"") for version, value, text in sorted(latest.values()) if value}
    marks = {version: mark for version, mark in current.items() if mark}

    index = log.apply_to(KeyIndex(0))

    jobs = index.jobs
    assert (index.entries.count, jobs.count) == (len(current), len(marks))
    assert [*filter(jobs.is_protected, range(1501))] == [at for at in marks if marks[at].is_protected]
    assert jobs.checked_after(0, 1500) == [at for at in marks if marks[at].is_checked]
    assert jobs.checked == sum(mark.is_checked for mark in marks.values())
    assert jobs.due(4, 1500) == [at for at in marks if marks[at].due_ms <= 4]
    assert jobs.tentative == {at for at in marks if marks[at].is_tentative}


@pytest.mark.parametrize("length", range(5))
@pytest.mark.parametrize("wrong", [0, 2, (1 << 32) - 1])
def test_a_small_batch_with_a_wrong_length_is_skipped(length, wrong):
    log, batch = Log(), encode_batch([b"v"], 0, keys=[b"k"], headers=[Headers([("n", b"c")])])
    data = bytearray(batch.data)
    at = data.index(b"kvnc") - 4 * (length + 1)
    data[at : at + 4] = wrong.to_bytes(4, "little")
    log.append(Batch(batch.header, bytes(data)))
    index = log.apply_to(KeyIndex(0))
    assert (index.end, index.entries.count) == (1, 0)


def test_a_large_batch_is_applied_in_steps():
    log, index, keys = Log(), KeyIndex(0), [b"%d" % number for number in range(4 * STEP_RECORDS)]
    log.append(encode_batch(keys, 0, keys=keys))
    index.feed(log.batches, log.producers.transactions)
    index.work(1)
    assert (index.is_busy, index.end, 0 < index.entries.count <= STEP_RECORDS) == (True, 0, True)


def test_a_key_expires_by_its_last_valid_header_unless_a_transaction_has_written_it():
    log, texts = (
        Log(),
        {
            b"due": [b"99", b"5"],
            b"later": [b"11"],
            b"odd": [b"-1"],
            b"huge": [b"9" * 5000],
            b"locked": [b"5"],
        },
    )
    headers = [Headers([("other", b"1"), *((EXPIRES, text) for text in each)]) for each in texts.values()]
    log.append(encode_batch([b"v"] * len(texts), 0, keys=list(texts), headers=headers))
    log.append(encode_batch([b"v"], 0, keys=[b"locked"], producer=Producer(1, 0, 0), is_transactional=True))
    assert log.apply_to(KeyIndex(0)).expired_among([*texts, b"absent"], 10) == [b"due"]


def test_the_leader_knows_the_same_of_an_owners_writes_as_a_follower_reads_from_their_batch():
    writes = [
        Write("plain", b"v"),
        Write("expiring", b"v", ttl_ms=5),
        Write("kept beyond 64 bits", b"v", ttl_ms=1 << 70),
        Write("protected", b"v", mark=Mark(is_protected=True, due_ms=7)),
        Write("checked", b"", ttl_ms=0, mark=Mark(is_protected=False, is_checked=True, is_tentative=True)),
        Write("deleted", None, mark=Mark(is_protected=True)),
    ]
    leader, follower = KeyIndex(0), KeyIndex(0)
    leader.apply_known(changes_of(writes, 1000), 0, 1000)
    follower.feed([batch_of(writes, 1000)], LogTransactions())
    follower.work(10)

    def contents(index):
        entries = [index.entries.get(digest_of(write.key.encode())) for write in writes]
        jobs = index.jobs
        protected = [jobs.is_protected(version) for version, _ in entries]
        marks = protected, jobs.due(7, 10), jobs.checked_after(0, 10), jobs.tentative
        return entries, marks, index.end, index.deleted_end

    assert contents(leader) == contents(follower)
    assert leader.jobs.due(7, 10) == [4]
