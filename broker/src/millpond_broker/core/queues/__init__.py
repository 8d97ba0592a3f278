"""Work queues: any idle worker takes the next message, and each message is settled by itself.

A queue is a group of workers on a topic. The messages stay in the topic's log; the queue keeps only their
state, by offset, for each partition. Two parties share the work:

- The partition's leader has a `LeaseTable` (`lease_table`). It leases messages to workers and accepts their
  outcomes. Leases to workers are kept only in its memory.
- The group's coordinator has a `QueueMachine` (`machine`). It stores the `Progress` (`progress`) that has to
  outlast a leader: which messages are settled, which are to be redelivered, and how far leasing may have got.

A leader loads the progress, gathers changes (`pending_changes`), and has them stored in numbered *steps*.
Both parties apply the same `Change`. An outcome is answered only once its step is stored (rules Q1 and Q4).
Each lease has a *ticket*, a number that only grows. A message gets a new stored ticket before it is leased
again, so a late outcome with an old ticket changes nothing (rule Q2).

These are the states of a message, each with the module that owns it at the leader. A state in a box of # is
stored, and outlasts the leader. The others are in the leader's memory: to the next leader, a message that was
waiting, admitted or leased is *doubtful*, since a worker may hold it (rule Q3).

                   +-------------------------+
      +------------| NEW (available_records) |--------------------------------+
      |            +-------------------------+      its key has a backlog     |
      | it is next              | its key was read                            |
      |                         v                                             v
      |   +----------------------------------------+  not needed soon  #######################
      |   | WAITING (waiting)                      |------------------># DEFERRED (deferred) #
      |   |                                        |<------------------#                     #
      |   | or in a fair queue, until the turn of  |       woken       #######################
      |   | its key, ADMITTED (placement)          |                     | woken   ^ its wait list
      |   |                                        |                     v         | is long
      |   |                                        |    gets a slot    #######################
      |   |                                        |<------------------# PARKED (slots)      #
      |   +----------------------------------------+                   #######################
      |     | due   ^ released,       ^ not reclaimed in time                      ^
      |     |       | or failed     +------------------------------+               |
      |     |       | with retries  | DOUBTFUL (available_records) |               |
      |     |       | left          +------------------------------+               |
      v     v       |                 v reclaimed by its worker                    |
    +----------------------------------------------+  released, to wait for a slot |
    | LEASED to a worker (lease_table)             |-------------------------------+
    ################################################
    # or OUT, with a receipt or in a transaction   #
    # (receipts)                                   #
    ################################################
      | rejected, or its last            | acknowledged, expired or committed
      v attempt has failed               v
    ##########################         ######################            #######################
    # DEAD                   # written #                    #  redriven  # REOPENED (progress) #
    # (pending_dead_letters) #--------># SETTLED (progress) #-----------># and WAITING, once   #
    #                        # to .dlq #                    # (rule Q10) # it has a new ticket #
    ##########################         ######################            #######################

A worker's death and a receipt's missed deadline are failures, and an aborted transaction is a release.
`outcomes` chooses among the arrows that leave LEASED and OUT. Of a message that has come back, the attempts
and the due time are stored in every state (`Redelivery`).

Some arrows are left out. Retention and administrators settle messages in other states too, and a filter
settles the new messages that it rejects. A message that is cancelled (`cancelling`) is settled at once if
nobody can hold it, and otherwise where it would next wait or die.

The rules Q0 to Q27 are in docs/internals/protocol/queues.md.
"""
