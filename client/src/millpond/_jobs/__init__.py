"""What brokers and the SDK share about jobs: their records, and the owner that changes them.

- `call` is a job's message, and `status` its record, with `ownership` and `outcomes`. `history` has its
  steps, and `output` what it emits. `ids`, `delays`, `control_messages`, `selection` and `timeline` have one
  rule each.
- `owner` decides each change of a job, and lists jobs from its catalog.
- `host` runs an owner on an event loop, in a broker or a directory. No other module here does I/O.

What only callers and workers need is in `tasks._rules`. docs/internals/protocol/jobs.md has the
rules. docs/internals/glossary.md defines owner, lane, token, delivery, edit, continuation, release,
FIFO, ticket, turn and legacy SDK. Two more words are used here:

- A job's *record* is the value of the job's key in the state topic: an encoded `Status`.
- A *stored call* is a call that another process may send again, such as a row of an outbox.
"""
