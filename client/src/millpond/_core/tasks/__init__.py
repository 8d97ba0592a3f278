"""The rules of `millpond.tasks`, as coroutines that reach the world only through a `port.Port`.

A job is a message in a queue (`call`), and later a key with its `status`. `jobs` reads and changes both for
callers, `attempts` does so for workers, and `releases` keeps periodic tasks declared.
"""
