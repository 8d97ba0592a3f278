"""What callers do with jobs: enqueue, look, wait, cancel and retry. Workers use the same steps.

Any process may die between two steps, so three rules hold throughout:

- The message comes first. A job with an id or a unique key is claimed after its message was sent, and the
  worker repeats the claim. So no key is held by a job that will never run.
- A status is written only on the condition that it has not changed, so a job gets one final state.
- Whoever sees an unfinished step completes it: a claim, or the end of a job that its queue has lost.
"""

from __future__ import annotations

from collections.abc import Sequence

from millpond._core.tasks.batches import cancel_batch, read_record
from millpond._core.tasks.call import Call
from millpond._core.tasks.claims import REMINDER_MS
from millpond._core.tasks.enqueueing import Enqueueing
from millpond._core.tasks.errands import wake_of
from millpond._core.tasks.ids import id_of_named_batch
from millpond._core.tasks.journal import Journal, run_of, slot_key
from millpond._core.tasks.status import FAILED_MS, Status, kept_ms
from millpond._core.tasks.waking import Waking


class Jobs(Enqueueing, Waking):
    """The jobs of one app. It has no state of its own."""

    async def follow_up(self, statuses: Sequence[Status]) -> None:
        """Also let the steps of these jobs go with them, and cancel the children of cancelled ones."""
        await super().follow_up(statuses)
        closing = [it for it in statuses if it.has_steps]
        if doubtful := [it for it in statuses if it.attempts and not it.has_steps and it.phase != "done"]:
            firsts = await self.port.get([slot_key(run_of(it.call), 0) for it in doubtful])
            closing += [it for it, first in zip(doubtful, firsts, strict=True) if first.value is not None]
        if closing:
            await self.port.together([self._close_journal(it) for it in closing])

    async def _close_journal(self, status: Status) -> None:
        journal, ttl_ms = await Journal(status.call).read(self.port), kept_ms(status, self.port.now_ms()) or 0
        if status.phase != "done":
            if (now := (await self.read(status.call.id)).status) and not now.is_final:  # it was retried
                return
            ttl_ms += FAILED_MS  # a retry on the last day may wait in its queue
        for step in journal.steps.values() if status.phase == "cancelled" else ():
            is_calling = step.state == "waiting" and step.batch
            if is_calling and (record := await read_record(self.port, id_of_named_batch(step.batch))):
                await cancel_batch(self, record)
        ended_ms = self.port.now_ms() - (status.finished_ms or 0)  # a repeat need not write them again
        await journal.keep(self.port, ttl_ms, unless_ms=(ttl_ms - ended_ms, ttl_ms))

    async def secure_end(self, call: Call, *, cancels: int | None = None) -> None:
        """Also make sure that a worker follows up on the end of a job that may have children. With `cancels`,
        it takes the caller's next step too, however late the caller is with that.
        """
        await super().secure_end(call)
        if call.is_resumed or cancels is not None:
            due_ms = self.port.now_ms() + REMINDER_MS
            await self.send([wake_of(call, self.port.new_id(), due_ms, cancels=cancels)])
