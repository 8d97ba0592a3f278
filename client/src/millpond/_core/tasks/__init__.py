"""The rules of `millpond.tasks`, as coroutines that reach the world only through a `port.Port`.

A plain job is a message in a queue (`call`), and later a key with its `status`. Every other change of a job
is a command to its `owner`. `jobs` sends the commands of callers, and `attempts` and `passes` those of
workers. `releases` keeps periodic tasks declared, and `released` finishes what released SDKs have left.

These words are used throughout ("Jobs of tasks" in docs/internals/protocol.md has the rules):

- The *owner* of a job is the leader of the partition that has the job's key. A job's *record* is the value of
  that key: an encoded `Status`.
- A *lane* is the topic in which a job's message waits: its queue, or a topic of its own for a task with a
  rate.
- A *token* is the key of one message of a job. Only the message whose token the record names *counts*. A
  worker settles any other without running it.
- A *delivery* is one lease of a message by a worker. A *pass* is one run of a body through its steps, from
  the top until the body ends or has to wait.
- A job *stands for* a call if the caller gets that job in place of a new one, through `id=`, `unique=` or
  `debounce=`. An *edit* is a debounced call that waits for the end of a running job.
- A *stored call* is one that may be sent again by another process, such as a row of an outbox.
- A *continuation* (`then`) is the job that runs when all *members* of a batch have ended.
- A *released SDK* is a published millpond from before jobs had owners. Its callers and workers may run beside
  today's (rule J9). A *release*, in contrast, is one deployed version of the user's program.
"""
