"""Starts several brokers at the same time, since the brokers of a cluster wait for each other."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from millpond._local.process import BrokerProcess
from millpond._local.wait import Steps
from millpond.wire.errors import InternalError

START_SECONDS_MAX: Final = 60.0
"""How long a broker may take to become ready. It usually takes a second, and longer under load or for
recovery.
"""
POLL_SECONDS: Final = 0.02
"""How long to wait for one of several starting brokers before checking the next, to notice an exit soon."""
PORT_TRIES_MAX: Final = 5
"""Attempts with other ports if another process takes one first."""

PORT_TAKEN: Final = "cannot listen"
"""Appears in a broker's log if a port is taken."""


def _never() -> bool:
    return False


def start_all(
    brokers: Sequence[BrokerProcess],
    seconds_max: float = START_SECONDS_MAX,
    is_stopping: Callable[[], bool] = _never,
) -> Steps[bool]:
    """Start all brokers and wait until they are ready.

    Returns False if `is_stopping` becomes true meanwhile; the caller must then stop the launched brokers.
    Raises the errors of BrokerProcess.start, after which none of the brokers runs.
    """
    until = time.monotonic() + seconds_max
    try:
        for broker in brokers:
            broker.launch()
        starting = list(brokers)
        while starting:
            for broker in list(starting):
                if is_stopping():
                    return False
                poll_until = time.monotonic() + POLL_SECONDS
                if (yield from broker.wait_until_ready(min(poll_until, until))):
                    starting.remove(broker)
                elif time.monotonic() >= until:
                    raise broker.kill_after_start_timeout(seconds_max)
    except BaseException:  # after any error, no broker may be left running
        for broker in brokers:
            broker.kill()
        raise
    return True


def start_on_free_ports(
    brokers: Sequence[BrokerProcess],
    configure: Callable[[], object],
    seconds_max: float = START_SECONDS_MAX,
    is_stopping: Callable[[], bool] = _never,
) -> Steps[bool]:
    """Start all brokers on ports that `configure` chooses, and try again if another process takes one first.

    Returns and raises the same as `start_all`.
    """
    for tries_left in reversed(range(PORT_TRIES_MAX)):
        configure()
        logged = [len(broker.log()) for broker in brokers]
        try:
            return (yield from start_all(brokers, seconds_max, is_stopping))
        except InternalError:
            logs = (broker.log()[start:] for broker, start in zip(brokers, logged, strict=True))
            if not tries_left or not any(PORT_TAKEN in log for log in logs):
                raise
    raise AssertionError("the last attempt returns or raises")
