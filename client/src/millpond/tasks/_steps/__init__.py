"""The steps of a job, in the process of its body. `_core.tasks.passes` has what is stored about them.

The promise is that a body sees what it would see in one uninterrupted run, or its job stops and says why
(rule J11). From the outside in:

- `api`: the calls of `current()`. Each makes one `call.StepCall`, which holds the rules.
- `threads`, `coroutines`: how a call blocks in a thread, and how it waits in an asyncio task.
- `turns`, `suspension`: for an event loop, the order of outcomes, and when waiting branches end the pass.
- `expiries`: for an event loop, the timeouts that have expired around a step without cancelling it.
- `stepper`: what all calls of a pass share, with `failures`, `order` and `activity`.
- `values`, `errors`, `placeholders`, `digests`: results, exceptions and the calls of children as stored data.
- `branches`, `timers`: what private parts of asyncio tell about a job's tasks.
"""

# Stored errors of released versions name the class by this module.
from millpond.tasks._raised import SignalTimeout as SignalTimeout
