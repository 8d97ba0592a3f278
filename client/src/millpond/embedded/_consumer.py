"""The iterator that `Queue.consume` returns, which can also be polled for batches. `_reader` feeds it."""

from __future__ import annotations

import inspect
import time
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import cast

from millpond._core.consumer.options import checked_max_records
from millpond.embedded.partition import RawRecord
from millpond.wire.durations import Duration, in_seconds


@dataclass(slots=True)
class Polling:
    """What a running `poll` tells the generator of records, which yields None to end that poll."""

    wait_until: float | None = None
    """The monotonic time until which to wait for records. None if no poll is running."""

    def end(self) -> Iterator[None]:
        """Yield the None that ends the running poll, if there is one."""
        if self.wait_until is not None:
            yield None


class Consumer:
    """Reads an embedded queue. Made by `queue.consume(…)`; iterate over it, or call `poll`."""

    def __init__(self, source: Generator[RawRecord | None], polling: Polling) -> None:
        self._source = source
        self._records = cast("Iterator[RawRecord]", source)  # only a poll gets None
        self._polling = polling

    def __iter__(self) -> Iterator[RawRecord]:
        return self._records  # saves a call for each record

    def __next__(self) -> RawRecord:
        return next(self._records)

    def poll(
        self, max_records: int | None = None, timeout: Duration = 1.0, *, min_records: int = 1
    ) -> list[RawRecord]:
        """Wait up to `timeout` seconds for `min_records` records, and return those that are ready.

        The arguments are those of `millpond.Consumer.poll`. Polling does not commit; pass the list to
        `Queue.commit`.
        """
        max_records = checked_max_records(max_records, min_records)
        timeout = in_seconds(timeout)
        if not timeout >= 0:
            raise ValueError(f"timeout must be at least 0, not {timeout}")
        polled: list[RawRecord] = []
        try:
            self._polling.wait_until = time.monotonic() + timeout
            while len(polled) < max_records and (record := next(self._source, None)) is not None:
                polled.append(record)
                if len(polled) == min_records:
                    self._polling.wait_until = time.monotonic()
        except BaseException:  # reading on would skip the records in `polled`
            self.close()
            raise
        finally:
            self._polling.wait_until = None
        return polled

    @property
    def finished(self) -> bool:
        """Whether reading has ended: at the `stop` or `timeout` of `consume`, by closing, or by an error."""
        return inspect.getgeneratorstate(self._source) == inspect.GEN_CLOSED

    def close(self) -> None:
        """Stop reading. A consumer need not be closed."""
        self._source.close()
