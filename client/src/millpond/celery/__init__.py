"""Celery on millpond. Importing this package makes `millpond://` a `broker_url` and a `result_backend`.

`transport` is kombu's side of the broker, and stands on `queues`, `exchanges` and `feeds`. `backend` keeps
results, and `chords` the members of chords. All of them share the one client that `session` opens in each
process.
"""

from __future__ import annotations

from typing import Any

from celery import signals
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from millpond.celery.address import SCHEME
from millpond.celery.session import disconnect

__all__ = ["disconnect"]


def _allow_mingle(**_: Any) -> None:
    """Let a new worker ask the others which tasks are revoked. Celery has a list of brokers for that."""
    from celery.worker.consumer.mingle import Mingle  # noqa: PLC0415 - much to load, and only workers need it

    Mingle.compatible_transports = {*Mingle.compatible_transports, SCHEME}


def _end_child(**_: Any) -> None:
    """Send the last events of a pool's child, and end the client's thread.

    Celery looks for the exit status as soon as the child's descriptors are closed. A child with threads
    often has none yet, and would be replaced only five seconds later.
    """
    disconnect()


TRANSPORT_ALIASES[SCHEME] = "millpond.celery.transport:Transport"
BACKEND_ALIASES[SCHEME] = "millpond.celery.backend:Backend"
signals.worker_init.connect(_allow_mingle)
signals.worker_process_shutdown.connect(_end_child)
