"""Following a log file: whole lines, once each, within bounds."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from millpond._local.up import log_tail
from millpond._local.up.log_tail import LogTail


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "log"


@pytest.fixture
def tail(path: Path) -> Iterator[LogTail]:
    tail = LogTail(path)
    yield tail
    tail.close()


def append(path: Path, data: bytes) -> None:
    with path.open("ab") as file:
        file.write(data)


def everything(tail: LogTail) -> tuple[int, list[bytes]]:
    left_out, lines = tail.lines()
    while more := tail.lines()[1]:
        lines += more
    return left_out, lines


def test_each_line_comes_once_and_whole(tail: LogTail, path: Path) -> None:
    assert tail.lines() == (0, [])
    append(path, b"one\ntw")
    assert tail.lines() == (0, [b"one"])
    append(path, b"o\nthree\n")
    assert tail.lines() == (0, [b"two", b"three"])
    assert tail.lines() == (0, [])


def test_the_log_of_the_previous_run_is_kept_beside_the_new_one(path: Path) -> None:
    append(path, b"before\n")
    tail = LogTail(path)
    assert tail.lines() == (0, [])
    tail.close()
    assert path.with_name("log.1").read_bytes() == b"before\n"


def test_much_comes_in_turns(tail: LogTail, path: Path) -> None:
    lines = [b"%06d" % n for n in range(20_000)]
    append(path, b"\n".join([*lines, b""]))
    assert 0 < len(tail.lines()[1]) < len(lines)
    assert everything(tail)[1][-1] == lines[-1]


def test_a_reader_that_is_too_far_behind_gets_the_number_of_skipped_bytes(tail: LogTail, path: Path) -> None:
    lines = [b"%06d" % n for n in range(log_tail.BEHIND_BYTES_MAX // 7 + 10)]
    append(path, b"begun")
    assert tail.lines() == (0, [])
    append(path, b"\n" + b"\n".join([*lines, b""]))
    left_out, shown = everything(tail)
    assert shown == lines[-len(shown) :], "whole lines only"
    assert left_out + sum(len(line) + 1 for line in shown) == path.stat().st_size


def test_a_line_without_an_end_is_cut(tail: LogTail, path: Path) -> None:
    append(path, b"x" * (log_tail.LINE_BYTES_MAX + 10) + b"\nnext\n")
    _, shown = everything(tail)
    assert [len(shown[0]), shown[-1]] == [log_tail.LINE_BYTES_MAX, b"next"]


def test_a_long_line_that_is_split_loses_nothing(tail: LogTail, path: Path) -> None:
    line = b"x" * (2 * log_tail.LINE_BYTES_MAX) + b"end"
    append(path, b"first\n" + line + b"\n")
    first, *parts = everything(tail)[1]
    assert (first, len(b"".join(parts))) == (b"first", len(line))


def test_a_file_that_has_become_large_begins_anew(
    tail: LogTail, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_tail, "FILE_BYTES_MAX", 100)
    with path.open("ab") as broker:  # as a broker has it open
        broker.write(b"x" * 120 + b"\n")
        broker.flush()
        assert len(tail.lines()[1]) == 1
        assert tail.lines() == (0, [])
        assert path.stat().st_size == 0
        broker.write(b"later\n")
        broker.flush()
        assert tail.lines() == (0, [b"later"])
        assert path.stat().st_size == 6
