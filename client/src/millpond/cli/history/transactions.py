"""Indexes the transactions of a history for `checker`: the outcome of each, and which has read from which."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from millpond.cli.history.operations import FAIL, INFO, INVOKE, OK, Operation, Poll, Send, Transaction


class Transactions:
    """Indexes a history by transaction. One without a recorded end may or may not have committed."""

    def __init__(self, history: Iterable[Operation]) -> None:
        self.acknowledged: Final[dict[str, list[Send]]] = defaultdict(list)
        """The acknowledged sends of each transaction that was not aborted."""
        self._outcomes: dict[str, str] = {}
        self._polls: list[Poll] = []
        self._writers: dict[tuple[str, str], str] = {}
        """The transaction of a value, by partition and value."""
        sends: list[Send] = []
        for operation in history:
            if isinstance(operation, Transaction) and operation.kind != INVOKE:
                self._outcomes[operation.transaction] = operation.kind
            elif isinstance(operation, Poll) and operation.transaction:
                self._polls.append(operation)
            elif isinstance(operation, Send) and operation.transaction:
                sends.append(operation)
        for send in sends:
            self._writers |= {(send.partition, value): send.transaction for value in send.values}
            if send.kind == OK and self._outcome(send) != FAIL:
                self.acknowledged[send.transaction].append(send)

    def _outcome(self, send: Send) -> str:
        return self._outcomes.get(send.transaction, INFO)

    def resolve(self, operation: Operation) -> Operation:
        """Give an acknowledged send in a transaction the outcome of that transaction."""
        if isinstance(operation, Send) and operation.transaction and operation.kind == OK:
            outcome = self._outcome(operation)
            error = operation.error or f"{operation.transaction} was aborted"
            return replace(operation, kind=outcome, error=error)
        return operation

    def reads(self) -> Iterator[tuple[str, str, str]]:
        """Yield the anomalies of reads within transactions: name, partition and details."""
        read_from: dict[str, dict[str, tuple[str, str]]] = defaultdict(dict)
        for poll in self._polls:
            for _, value in poll.records:
                writer = self._writers.get((poll.partition, value))
                if writer == poll.transaction and poll.isolation == "committed":
                    told = f"{writer} read {value}, which it had written itself"
                    yield "precommitted-read", poll.partition, told
                elif writer is not None and poll.isolation == "committed":
                    read_from[poll.transaction].setdefault(writer, (poll.partition, value))
        yield from _find_read_cycle(read_from)


def _find_read_cycle(read_from: dict[str, dict[str, tuple[str, str]]]) -> Iterator[tuple[str, str, str]]:
    """Find a cycle in which each transaction read from the next, and so must have committed after it. Writes
    alone may interleave: transactions that are open at the same time have no order.
    """
    done: set[str] = set()
    for first in list(read_from):
        path: dict[str, Iterator[str]] = {first: iter(read_from[first])} if first not in done else {}
        while path:
            name = next(reversed(path))
            following = next(path[name], None)
            if following is None:
                done.add(name)
                del path[name]
            elif following in path:
                names = list(path)
                circle = names[names.index(following) :]
                partition, value = read_from[name][following]
                yield "G1c", partition, f"{' read from '.join([*circle, following])}, at last {value}"
                return
            elif following not in done:
                path[following] = iter(read_from.get(following, ()))
