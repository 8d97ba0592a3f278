"""The rules of `millpond.tasks`, as coroutines that reach the world only through a `port.Port`.

A plain job is a message in a queue (`call`), and later a key with its `status`. Every other change of a job
is a command to its `owner`. `jobs` sends the commands of callers, and `attempts` and `passes` those of
workers. `releases` keeps periodic tasks declared, and `released` finishes what released SDKs have left.

"Jobs of tasks" in docs/internals/protocol.md has the rules. docs/reference/glossary.md defines owner, lane,
token, delivery, pass, edit, continuation, release and released SDK. Two more words are used here:

- A job's *record* is the value of the job's key in the state topic: an encoded `Status`.
- A *stored call* is a call that another process may send again, such as a row of an outbox.
"""
