"""What a test could leave behind: threads, descriptors, child processes."""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.forking.starts import FORKS


def descriptors() -> dict[str, str]:
    """What this process has open, by the number of the descriptor."""
    found = {}
    for entry in Path("/proc/self/fd").iterdir():
        try:
            found[entry.name] = str(entry.readlink())
        except FileNotFoundError:  # the descriptor of this very listing
            continue
    return {number: path for number, path in found.items() if int(number) not in FORKS.descriptors}


def _children() -> set[str]:
    found: set[str] = set()
    for task in Path("/proc/self/task").iterdir():
        try:
            found |= set((task / "children").read_text().split())
        except FileNotFoundError:  # a thread that has ended meanwhile, of a library that other tests use
            continue
    return {pid for pid in found if int(pid) not in FORKS.pids}


@contextmanager
def nothing_left_behind() -> Iterator[None]:
    """Fail if the block leaves more of them than it found."""
    threads, opened, children = set(threading.enumerate()), descriptors(), _children()
    yield
    if not (set(threading.enumerate()) <= threads and descriptors().keys() <= opened.keys()):
        gc.collect()  # a queue that a simulated crash took was never closed: its thread ends when it goes
    for thread in set(threading.enumerate()) - threads:
        thread.join(10 if thread.name == "millpond-calls" else 0)
    assert set(threading.enumerate()) <= threads
    left = {number: path for number, path in descriptors().items() if number not in opened}
    assert not left, f"descriptors left open: {left}"
    assert _children() <= children
