"""The time limit of Celery's gevent pool, which stands still like those of `_time_limits`."""

from __future__ import annotations

import time
from functools import cache
from typing import Any

import gevent
from celery.concurrency import gevent as pool

from millpond.celery._time_limits import Stalls, stalls


class _Limit(gevent.Timeout):  # type: ignore[misc]  # its base has no types
    """Is raised in its `with` block once that has worked for so many seconds."""

    def __enter__(self) -> None:
        self._task = gevent.getcurrent()
        self._due = time.monotonic() + self.seconds
        self._stalls = Stalls([0.0])
        stalls.set(self._stalls)  # the greenlet ends with its task
        self._check_after(self.seconds)

    def __exit__(self, *_: object) -> None:
        self._alarm.stop()
        self._alarm.close()
        self.close()

    def _check_after(self, seconds: float) -> None:
        self._alarm = gevent.get_hub().loop.timer(seconds)
        self._alarm.start(self._check, update=True)

    def _check(self) -> None:
        if seconds := self._stalls.postponement(self._due):
            self._alarm.stop()
            self._alarm.close()
            self._check_after(seconds)
        else:
            self._task.throw(self)


@cache
def extend_pool() -> None:
    """Put our limit within the pool's, which never expires but still handles each `gevent.Timeout`."""
    apply = pool.apply_timeout

    def apply_limited(target: Any, *args: Any, timeout: float, timeout_callback: Any, **options: Any) -> Any:
        def limited(*given: Any, **named: Any) -> Any:
            with _Limit(timeout):
                return target(*given, **named)

        def expired(is_soft: bool, _: None) -> Any:
            return timeout_callback(is_soft, timeout)

        return apply(limited, *args, timeout=None, timeout_callback=expired, **options)

    pool.apply_timeout = apply_limited
