"""Writes metrics in Prometheus' text format. A client has only a few, and so needs no library for that."""

from __future__ import annotations

from collections.abc import Iterator, Mapping


def family(name: str, kind: str, text: str) -> str:
    """Return the lines that stand before all samples of a metric."""
    return f"# HELP millpond_{name} {text}\n# TYPE millpond_{name} {kind}\n"


def sample(name: str, value: float, /, **labels: str) -> str:
    """Return the line of one value."""
    pairs = ",".join(f'{key}="{_escaped(text)}"' for key, text in labels.items())
    return f"millpond_{name}{{{pairs}}} {value}\n"


def histogram(
    name: str, within: Mapping[float, int], count: int, total: float, /, **labels: str
) -> Iterator[str]:
    """Yield the lines of a histogram of `count` values whose sum is `total`. `within` maps each bucket's
    upper bound to the number of values up to that bound.
    """
    for bound, number in within.items():
        yield sample(f"{name}_bucket", number, **labels, le=f"{bound:g}")
    yield sample(f"{name}_bucket", count, **labels, le="+Inf")
    yield sample(f"{name}_sum", round(total, 6), **labels)
    yield sample(f"{name}_count", count, **labels)


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
