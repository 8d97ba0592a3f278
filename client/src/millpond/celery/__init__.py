"""A Celery broker and result backend for millpond.

Import this package to use `millpond://` URLs as Celery's `broker_url` and `result_backend`. `disconnect` is
its only public name.

Internal modules:

- `transport` is the kombu transport, built on `queues`, `exchanges` and `_consumer_threads`.
- `backend` stores results, and `chords` stores chord members.
- `session` opens the one client that these modules share in each process.
- `_replies` implements the reply queues for `rpc://`.
- `_outages` decides how long calls wait for an unreachable cluster, and `_time_limits` excludes that wait
  from task time limits.
- `_direct_queues` deletes a worker's direct queue.
- `_private_parts` checks the private Celery APIs that this package uses.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from celery import signals, version_info
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from millpond.celery import _direct_queues, _outages, _private_parts, _time_limits
from millpond.celery.address import SCHEME
from millpond.celery.session import disconnect

__all__ = ["disconnect"]


@_private_parts.or_exit
def _prepare_worker(**_: Any) -> None:
    _private_parts.require_all(_private_parts.OF_WORKERS)
    _allow_mingle()
    _count_lost_members()
    _outlast_outages()


def _allow_mingle() -> None:
    """Let a new worker ask the others which tasks are revoked. Celery does that only for transports in a
    list.
    """
    from celery.worker.consumer.mingle import Mingle  # noqa: PLC0415 - much to load, and only workers need it

    Mingle.compatible_transports = {*Mingle.compatible_transports, SCHEME}


def _count_lost_members() -> None:
    """Let a worker count a chord's member whose process died after it had stored its success.

    Celery acknowledges such a task without a signal, so its chord would never end. Counting a member twice is
    safe.
    """
    from celery.worker.request import Request  # noqa: PLC0415 - as above

    from millpond.celery.backend import Backend  # noqa: PLC0415 - as above

    if version_info[:2] < (5, 7) and not hasattr(Request, "_success_was_stored"):
        return  # these releases run the task again or fail it, and either way the member is counted
    _private_parts.require(Request, "_success_was_stored")
    stored_success = Request._success_was_stored  # noqa: SLF001 - Celery has no hook here

    def counting(request: Any) -> Any:
        meta = stored_success(request)
        backend = request.task.backend
        if meta and request.chord and isinstance(backend, Backend):
            context = request._context  # noqa: SLF001 - what Celery itself gives to backends
            try:
                backend.on_chord_part_return(context, meta["status"], meta["result"])
            except _outages.OUTAGE_ERRORS:
                # Without the rejection, Celery would hold the message for as long as the worker lives.
                request.reject(requeue=True)
                raise
        return meta

    Request._success_was_stored = counting  # noqa: SLF001 - Celery has no hook here


def _outlast_outages() -> None:
    """Keep an outage of the cluster from failing a task, and with it the rest of the task's chain."""
    _outages.watch_tasks()
    _time_limits.extend_prefork()
    if "gevent" in sys.modules:
        from millpond.celery import _green_limits  # noqa: PLC0415 - it needs gevent

        _green_limits.extend_pool()


def _end_child(**_: Any) -> None:
    """Send the last events of a pool's child, and end the client's thread.

    Celery checks for the exit status as soon as the child's descriptors are closed. A child that still has
    threads often has no status yet at that moment, and would be replaced only five seconds later.
    """
    disconnect()


TRANSPORT_ALIASES[SCHEME] = "millpond.celery.transport:Transport"
BACKEND_ALIASES[SCHEME] = "millpond.celery.backend:Backend"
_outages.watch_sends()
if os.environ.get("FORKED_BY_MULTIPROCESSING"):  # a spawned child prepares its tasks before any signal
    _outages.watch_tasks()
signals.beat_init.connect(_outages.note_unattended)
signals.worker_ready.connect(_outages.note_unattended)
signals.worker_ready.connect(_time_limits.check_pool)
signals.worker_init.connect(_prepare_worker)
signals.celeryd_after_setup.connect(_direct_queues.note_worker)
signals.worker_process_init.connect(_time_limits.begin_child)
signals.worker_process_shutdown.connect(_end_child)
