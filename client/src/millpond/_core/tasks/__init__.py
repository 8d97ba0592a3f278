"""The rules of `millpond.tasks`, as coroutines that reach the world only through a `port.Port`.

A plain job is a message in a queue (`call`), and later a key with its `status`. Every other change of a job
is a command to its `owner`. `jobs` sends those of callers, and `attempts` and `passes` those of workers.
`releases` keeps periodic tasks declared, and `released` finishes what released SDKs have left.
"""
