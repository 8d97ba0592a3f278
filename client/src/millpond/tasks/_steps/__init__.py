"""Runs the steps of a job, in the process of its body. `tasks._rules.passes` has what is stored about them.

The promise is that a body sees what it would see in one uninterrupted run, or its job stops and says why
(rule J11). `context.Current` offers the calls, and `body` begins and ends each pass.

The terms of this package:

- A *pass* is one execution of the body from its first line. A job that waits ends its pass, and gets another.
- A *call* is the body's use of one step in one pass: of a function, a wait, or children.
- An *outcome* is how a step has ended. It is stored, and later passes get it again without running the step.
- A *turn* is an outcome's number in the order in which the body has got the outcomes. An iteration of the
  event loop is always called a turn *of the loop*.
- A *branch* is a thread or an asyncio task of the body.
- A failure is *held* until the body *continues past* it: catches it, and makes a further call. Then it is
  *final*.
- A *rule* is a coroutine of `tasks._rules.passes.Pass`, which may ask the job's owner.

The modules, from the outside in:

- `api`, `waits`: functions, children and waits, for `Current`. Each call makes one `call.StepCall`.
- `threads`, `coroutines`: how a call blocks in a thread, and how it waits in an asyncio task.
- `turns`, `suspension`: for an event loop, the order of outcomes, and when waiting branches end the pass.
- `timers`, `expiries`: the timers that a body sets on its event loop, and their places among the outcomes.
- `stepper`: what all calls of a pass share, with `failures`, `order` and `activity`.
- `paths`, `lineage`: whether a branch has left the path that earlier passes have stored.
- `sends`, `new_sends`: the jobs and messages that a body sends outside steps.
- `numbering`: names for steps that come several times.
- `emitting`: the job's output, which is stored in the background and before each outcome.
- `undoing`: which calls of a cancelled job run, and how that job ends.
- `children`, `digests`: which child belongs to which call.
- `results`, `errors`, `placeholders`: results and exceptions as stored data, and back.
- `branches`: what private parts of asyncio tell about a job's tasks.
"""

# Errors that released versions have stored name this module as that of `SignalTimeout`.
from millpond.tasks._raised import SignalTimeout as SignalTimeout
