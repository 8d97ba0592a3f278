"""The text format of Prometheus, for the few metrics of a client, which has no library for it."""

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
    """Yield the lines of `count` values with this total. `within`: how many are at most each bound."""
    for bound, number in within.items():
        yield sample(f"{name}_bucket", number, **labels, le=f"{bound:g}")
    yield sample(f"{name}_bucket", count, **labels, le="+Inf")
    yield sample(f"{name}_sum", round(total, 6), **labels)
    yield sample(f"{name}_count", count, **labels)


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
