"""Feeds bytes to the input parser of `millpond produce`."""

from millpond.cli.inputs import Input


class Reading(Input):
    """An input, and the records that were in it."""

    found: list[bytes]


def read(data: bytes, form: str = "lines", size: int | None = None) -> Reading:
    """An input that got all of it, in pieces of that size."""
    records = Reading(form)
    found = []
    for at in range(0, len(data), size or len(data) or 1):
        found += records.feed(data[at : at + (size or len(data))])
        if records.wrong is not None:
            break
    else:
        found += records.feed(b"")
    records.found = found
    return records


def found(data: bytes, form: str = "lines", size: int | None = None) -> list[bytes]:
    records = read(data, form, size)
    assert records.wrong is None
    return records.found
