"""The value that each job takes and returns: an order, as a shop would have it."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Final
from uuid import UUID

from pydantic import BaseModel

LINES: Final = 5


class Line(BaseModel):
    sku: str
    count: int
    price: Decimal


class Order(BaseModel):
    id: UUID
    customer: str
    placed: datetime
    due: date
    total: Decimal
    lines: list[Line]


def order_of(number: int) -> Order:
    """Return an order that depends only on its number."""
    placed = datetime(2026, 3, 1, tzinfo=UTC) + timedelta(seconds=number, microseconds=123_456)
    lines = [Line(sku=f"sku-{at}", count=at + 1, price=Decimal(f"{at + 3}.90")) for at in range(LINES)]
    return Order(
        id=UUID(int=number),
        customer=f"customer {number}",
        placed=placed,
        due=placed.date() + timedelta(days=3),
        total=sum((line.count * line.price for line in lines), Decimal()),
        lines=lines,
    )
