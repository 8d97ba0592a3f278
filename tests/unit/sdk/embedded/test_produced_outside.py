"""Records that others produce while a queue is open elsewhere."""

from __future__ import annotations

import errno
import logging
import threading
from collections import Counter
from pathlib import Path

import pytest

from millpond import embedded
from millpond.embedded import producing, spool
from millpond.errors import ClientClosed, NotADataDirectory, RecordTooLarge


def drained(queue: embedded.Queue, group: str = "reader") -> list[tuple[bytes | None, bytes | None]]:
    return [(record.key, record.value) for record in queue.consume(group, timeout=0.1)]


def test_they_are_taken_in_once_and_in_order_while_the_queue_is_open_and_later(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producing, "FILE_BYTES_MAX", 1000)  # a new file now and then
    monkeypatch.setattr(spool, "QUIET_SECONDS", 0.0)  # and files are removed as soon as they are read
    sent = []
    with embedded.producer(directory) as producer, embedded.producer(directory) as other:
        producer.produce(b"k", b"before")
        with embedded.open(directory) as queue:
            for number in range(50):
                pairs = [(b"k", b"%03d" % number), (None, b"none-%d" % number)]
                producer.produce_many(pairs)
                other.produce(b"other", b"%03d" % number)
                sent += pairs
                if number % 7 == 0:
                    queue.produce(b"own", b"%d" % number)
                    assert drained(queue, f"group-{number}")
            found = drained(queue)
        producer.produce(b"k", b"x")
        producer.produce(b"k", None)
    assert [value for key, value in found if key == b"k"] == [b"before", *(b"%03d" % n for n in range(50))]
    assert [value for key, value in found if key == b"other"] == [b"%03d" % n for n in range(50)]
    assert Counter(value for key, value in found if key is None) == Counter(b"none-%d" % n for n in range(50))
    with embedded.open(directory) as queue:
        assert len(drained(queue)) == len(found) + 2
        assert not list((directory / "spool").iterdir())
    with pytest.raises(ClientClosed):
        producer.produce(None, b"")


def test_a_consumer_and_a_worker_that_wait_get_them(directory: Path) -> None:
    with embedded.open(directory) as queue, embedded.producer(directory) as producer:
        timer = threading.Timer(0.05, producer.produce, (b"k", b"v"))
        timer.start()
        assert next(queue.consume("g", timeout=30)).value == b"v"
        timer.join()
        with queue.worker("w") as worker:
            assert worker.poll(timeout=30)
            producer.produce(b"k", b"w")
            (message,) = worker.poll(timeout=30)
            assert message.value == b"w"


def test_what_cannot_be_a_record_or_a_queue_is_refused(directory: Path, tmp_path: Path) -> None:
    with embedded.producer(directory) as producer:
        with pytest.raises(TypeError):
            producer.produce(None, "text")  # type: ignore[arg-type]  # what is tested
        with pytest.raises(RecordTooLarge):
            producer.produce_many([(None, b"fits"), (None, bytes(2 << 20))])
    with embedded.open(directory) as queue:
        assert not drained(queue)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "file").touch()
    with pytest.raises(NotADataDirectory):
        embedded.producer(tmp_path / "other")


def test_an_unfinished_write_is_cut_and_a_damaged_one_is_kept(
    directory: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "QUIET_SECONDS", 0.0)
    for number in range(3):
        with embedded.producer(directory) as producer:
            producer.produce_many([(b"%d" % number, b"a" * 100)])
            producer.produce_many([(b"%d" % number, b"b" * 100)])
    cut, damaged, _ = (directory / "spool").iterdir()
    cut.write_bytes(cut.read_bytes()[:-10])
    data = bytearray(damaged.read_bytes())
    data[120] ^= 1
    damaged.write_bytes(data)
    with caplog.at_level(logging.WARNING), embedded.open(directory) as queue:
        assert len(drained(queue)) == 4
    assert "unfinished write" in caplog.text
    assert [path.name for path in (directory / "spool").iterdir()] == [damaged.name + ".damaged"]
    with embedded.open(directory) as queue:
        assert len(drained(queue, "again")) == 4


def test_what_was_read_is_synced_also_if_another_file_cannot_be(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(2):
        with embedded.producer(directory) as producer:
            producer.produce(None, b"%d" % number)
    _, broken = sorted((directory / "spool").iterdir())
    read = spool._Spool._append_from_file

    def fails(self, name, tickets):
        if name == broken.name:
            raise OSError(errno.EMFILE, "a test")
        read(self, name, tickets)

    monkeypatch.setattr(spool._Spool, "_append_from_file", fails)
    with embedded.open(directory) as queue:
        assert len(drained(queue)) == 1
