"""What callers do with jobs: enqueue, look, wait, cancel and retry. Workers use the same steps.

Any process may die between two steps, so three rules hold throughout:

- The message comes first. A job with an id or a unique key is claimed after its message was sent, and the
  worker repeats the claim. So no key is held by a job that will never run.
- A status is written only on the condition that it has not changed, so a job gets one final state.
- Whoever sees an unfinished step completes it: a claim, or the end of a job that its queue has lost.
"""

from __future__ import annotations

from millpond._core.tasks.cancelling import Cancelling
from millpond._core.tasks.enqueueing import Enqueueing


class Jobs(Enqueueing, Cancelling):
    """The jobs of one app. It has no state of its own."""
