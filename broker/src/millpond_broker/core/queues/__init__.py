"""Work queues: any idle worker takes the next message, and each message is settled by itself.

A queue is a group of workers on a topic. The messages stay in the topic's log; the queue keeps only their
state, by offset, for each partition. Two parties share the work:

- The partition's leader has a `LeaseTable` (`lease_table`). It leases messages to workers and accepts their
  outcomes (`outcomes`). `available_records` decides what is next. Leases to workers are kept only in its
  memory.
- The group's coordinator has a `QueueMachine` (`machine`). It stores the `Progress` (`progress`) that has to
  outlast a leader: which messages are settled, which are to be redelivered, and how far leasing may have got.

A leader loads the progress, gathers changes (`pending_changes`), and has them stored in numbered steps. Both
parties apply the same `Change`. An outcome is answered only once its step is stored (rules Q1 and Q4). Each
lease has a *ticket*, a number that only grows. A message gets a new stored ticket before it is leased again,
so a late outcome with an old ticket changes nothing (rule Q2).

The states of a message. `next_offset`, `workers`, `doubtful`, `waiting`, `receipts` and `letters` belong to
the `LeaseTable`:

| state    | where it is kept           | what happens next                                                 |
| -------- | -------------------------- | ----------------------------------------------------------------- |
| new      | from `next_offset` on      | leased to a worker, or out with a receipt                         |
| leased   | `workers`                  | ack, expire: settled. Release: waiting. Nack, or the worker dies: |
|          |                            | waiting, or dead after the last attempt. Reject: dead             |
| out      | `receipts`                 | as leased; a missed deadline is a failure. In a transaction       |
|          |                            | (`joining`): settled by the commit, waiting after an abort        |
| waiting  | `waiting`                  | leased or out again, once due                                     |
| deferred | `Progress.deferred`        | waiting, admitted or parked, once it is woken (`placement`)       |
| admitted | `placement`                | in a fair queue: leased or out, when its key has its turn         |
| parked   | `parked`                   | waiting, once the coordinator grants it a slot (`slots`)          |
| doubtful | `doubtful`                 | an earlier leader may have leased it: leased if a worker reclaims |
|          |                            | it in time, otherwise waiting (rule Q3)                           |
| dead     | `letters`                  | produced to `<topic>.dlq`, then settled (rule Q9)                 |
| settled  | `Progress.head`, `passed`  | final, unless an administrator reopens it (rule Q10)              |
| reopened | `Progress.reopened`        | waiting, once it has a new ticket                                 |

A message that is cancelled (`cancelling`) while it is leased, out or doubtful is settled where it would
otherwise wait or die.

The rules Q0 to Q23 are in docs/internals/protocol.md.
"""
