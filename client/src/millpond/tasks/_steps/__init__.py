"""Runs the steps of a job, in the process of its body. `tasks._rules.passes` has what is stored about them.

A step's only output is its result. A body that keeps to that, and has its effects in steps, sees what it
would see in one uninterrupted run, or its job stops and says why (rule J11).
`context.Current` offers the calls, and `body` begins and ends each pass.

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
- `stepper`: what all calls of a pass share.
- `undoing`: which calls of a cancelled job run, and how that job ends.
- `sql_transactions`: notices a step's writes in a SQLAlchemy transaction of the body.
- `outcomes/`: results and exceptions, as stored data and as the body gets them.
- `replay/`: keeps a pass on the stored path, and in the stored order.
- `concurrency/`: calls in threads and asyncio tasks, and the timers around them.
- `sending/`: the jobs, messages and output that a body sends.
"""

# Errors that released versions have stored name this module as that of `SignalTimeout`.
from millpond.tasks._raised import SignalTimeout as SignalTimeout
