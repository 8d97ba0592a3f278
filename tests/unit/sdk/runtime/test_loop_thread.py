"""The thread of the synchronous clients."""

from __future__ import annotations

import asyncio

from millpond._runtime import loop_thread


def test_the_loop_is_closed_only_after_the_tasks_of_grpc_have_ended(monkeypatch):
    """Such a task waits for the status of a call that was cancelled, and belongs to no client."""
    monkeypatch.setattr(loop_thread, "_shared", None)  # clients of other tests keep their own thread
    monkeypatch.setattr(loop_thread, "CALLS_END_SECONDS", 60.0)
    monkeypatch.setattr(loop_thread, "CANCEL_SECONDS", 60.0)
    thread = loop_thread.LoopThread.acquire()
    left = thread.call(lambda: asyncio.create_task(asyncio.sleep(0.1, "cancelled")))
    thread.release()
    assert left.result() == "cancelled"
