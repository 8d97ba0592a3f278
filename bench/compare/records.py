"""The keys, headers and models of the keyed workloads."""

from __future__ import annotations

from functools import cache
from random import Random
from typing import Any, Final

from pydantic import BaseModel

KEYS: Final = tuple(b"account-%d" % number for number in range(10_000))
INVOICES: Final = 500


class Item(BaseModel):
    """One line of an invoice."""

    product: str
    description: str
    quantity: int
    price: float


class Invoice(BaseModel):
    """About 1 kB of JSON."""

    number: int
    account: str
    comment: str
    total: float
    is_paid: bool
    items: list[Item]


ModelRecord = tuple[bytes, Invoice, dict[str, bytes]]
"""Key, value and headers."""


@cache
def invoices() -> list[ModelRecord]:
    """Return one part of records. Their text has a small vocabulary, so it compresses as prose does."""
    random = Random(0)
    vocabulary = [random.randbytes(3).hex() for _ in range(400)]

    def words(count: int) -> str:
        return " ".join(random.sample(vocabulary, count))

    records = []
    for number, key in enumerate(KEYS[:INVOICES]):
        items = [
            Item(product=words(1), description=words(4), quantity=line, price=random.randrange(10_000) / 100)
            for line in range(8)
        ]
        total = round(sum(item.quantity * item.price for item in items), 2)
        invoice = Invoice(
            number=number, account=key.decode(), comment=words(25), total=total, is_paid=False, items=items
        )
        headers = {"event": b"invoiced", "origin": b"billing", "request": random.randbytes(16).hex().encode()}
        records.append((key, invoice, headers))
    return records


@cache
def invoice_dicts() -> list[tuple[bytes, dict[str, Any], dict[str, bytes]]]:
    """Return the same records, with plain dicts as values."""
    return [(key, invoice.model_dump(), headers) for key, invoice, headers in invoices()]
