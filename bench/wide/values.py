"""A small and a large value, as a shop would have them, and handlers for `millpond group run`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from pydantic import BaseModel

CUSTOMERS: Final = 100
CLAUSE: Final = "Zoë's Café pays €{} within thirty days of delivery, unless the goods arrive damaged. "


class Event(BaseModel):
    """About 130 bytes."""

    id: UUID
    customer: str
    status: str
    at: datetime


class Section(BaseModel):
    title: str
    text: str
    amounts: list[float]


class Document(Event):
    """About 40 kB."""

    sections: list[Section]


class Sample(NamedTuple):
    """Values of one class, and the key of each."""

    name: str
    model: type[Event]
    values: Sequence[Event]
    keys: list[bytes]


def samples(events: int, documents: int) -> tuple[Sample, Sample]:
    """Return values that depend only on their number. One in 100 has the status `refunded`."""
    sections = [
        Section(title=f"Section {at}", text=4 * CLAUSE.format(at), amounts=[at + 0.5, 19.9, 4.25])
        for at in range(100)
    ]
    small = [Event(**_fields(number)) for number in range(events)]
    large = [Document(**_fields(number), sections=sections) for number in range(documents)]
    return (
        Sample("event", Event, small, [it.customer.encode() for it in small]),
        Sample("document", Document, large, [it.customer.encode() for it in large]),
    )


def _fields(number: int) -> dict[str, Any]:
    return {
        "id": UUID(int=number),
        "customer": f"customer-{number % CUSTOMERS}",
        "status": "paid" if number % 100 else "refunded",
        "at": datetime(2026, 3, 1, tzinfo=UTC) + timedelta(seconds=number),
    }


def show(record: Any) -> None:
    print(record.offset)


def show_all(records: list[Any]) -> None:
    for record in records:
        show(record)
