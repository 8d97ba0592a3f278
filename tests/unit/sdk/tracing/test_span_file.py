"""The file of spans begins anew when it is full, also if several processes write it."""

from __future__ import annotations

import json
import os

from millpond._core.tracing import Span
from millpond._platform import system
from millpond._tracing.span_file import SpanFile


def spans(first, count):
    return [Span("a" * 32, f"{number:016x}", "", "publish", 0, 1) for number in range(first, first + count)]


def test_full_files_are_renamed_and_the_oldest_goes(tmp_path):
    path = tmp_path / "traces.jsonl"
    line = len(json.dumps(spans(0, 1)[0].as_dict())) + 1
    writers = [SpanFile(path, 2 * line, 3) for _ in range(2)]  # as two processes have them
    for number in range(9):
        writers[number % 2].write(spans(number, 1))
    names = ["traces.jsonl", "traces.jsonl.1", "traces.jsonl.2"]
    assert sorted(each.name for each in tmp_path.iterdir()) == names
    lines = [line for name in names for line in (tmp_path / name).read_text().splitlines()]
    found = [int(json.loads(line)["span_id"], 16) for line in lines]
    assert found == [8, 6, 7, 4, 5]


def test_a_single_file_is_emptied(tmp_path):
    path = tmp_path / "traces.jsonl"
    file = SpanFile(path, 1, 1)
    file.write(spans(0, 2))
    file.write(spans(2, 1))
    assert len(path.read_text().splitlines()) == 1


def test_a_child_that_is_forked_during_a_write_does_not_keep_the_file_locked(tmp_path, monkeypatch):
    lock, copies = system.lock, []

    def lock_and_share(descriptor, **options):
        lock(descriptor, **options)
        copies.append(os.dup(descriptor))  # shares the open file, as a forked child does

    monkeypatch.setattr(system, "lock", lock_and_share)
    SpanFile(tmp_path / "spans", 1000, 2).write([])
    (copy,) = copies
    try:
        with (tmp_path / "spans").open("a") as other:
            lock(other.fileno())  # raises BlockingIOError if it is still locked
    finally:
        os.close(copy)
