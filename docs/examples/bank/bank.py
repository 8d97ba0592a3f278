"""A bank that moves money exactly once, whenever it is killed. README.md describes its orders."""

import asyncio
import json
from functools import partial
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec

import millpond
from millpond import Changes, Record, Table

OPENING_CENTS = 10_000
JSON: dict[str, Any] = {"value_serializer": msgspec.json.encode, "value_deserializer": msgspec.json.decode}
Cents = Annotated[int, msgspec.Meta(ge=0)]
Delay = Annotated[float, msgspec.Meta(ge=0, le=365 * 86_400)]
Order = TypedDict("Order", {"from": str, "to": str, "cents": Cents, "in_seconds": NotRequired[Delay | None]})


async def book(balances: Table[bytes, int], record: Record[bytes, bytes], transaction: Changes) -> None:
    """Carry out one order. Its statement, both balances and the order's being done count together."""
    try:
        msgspec.json.decode(record.value or b"", type=Order)
        order = json.loads(record.value)
    except (msgspec.DecodeError, ValueError):  # raising would stop the bank at this record at every start
        transaction.send("rejected", record.value)
        return
    if delay := order.pop("in_seconds", None):
        transaction.schedule("payments", json.dumps(order).encode(), delay=delay)
        return
    payer, payee = order["from"].encode(), order["to"].encode()
    is_covered = balances.get(payer, OPENING_CENTS) >= order["cents"]
    if is_covered:
        transaction.set(balances, payer, balances.get(payer, OPENING_CENTS) - order["cents"])
        transaction.set(balances, payee, balances.get(payee, OPENING_CENTS) + order["cents"])
    transaction.send("statements", json.dumps(order | {"paid": is_covered}).encode(), partition=0)


async def main() -> None:
    """Carry out orders until the program is ended."""
    async with millpond.connect() as client:
        for topic in ("transfers", "payments", "statements", "rejected"):
            await client.admin.create_topic(topic, exist_ok=True)
        await client.admin.create_topic("balances", config={"cleanup_policy": "compact"}, exist_ok=True)
        async with (
            client.producer(transactional_id="bank") as producer,  # fences the bank that ran before
            client.table("balances", **JSON) as balances,
            client.consumer("transfers", group="bank", producer=producer, session_timeout=3) as transfers,
            client.worker("payments", group="tellers", concurrency=10) as payments,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(producer.process(transfers, partial(book, balances)))
            await producer.process(payments, partial(book, balances))  # returns at SIGTERM
            await transfers.close()


if __name__ == "__main__":
    asyncio.run(main())
