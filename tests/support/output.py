"""Two views of the items that a reader of a job's output has got."""

from __future__ import annotations

RESTART = "<restart>"


def stream_of(items):
    """The values in their order, with RESTART for each mark."""
    return [RESTART if item.is_restart else item.value for item in items]


def shown(items):
    """The values that a page shows after it has followed the marks."""
    kept = []
    for item in items:
        if item.is_restart:
            kept = [old for old in kept if old.part not in item.withdrawn]
        else:
            kept.append(item)
    return [item.value for item in kept]
