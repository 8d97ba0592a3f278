"""Deferred messages: the compact form of records that only wait, and that no worker holds (rule Q17).

`store` has the class `DeferredMessages`, which is part of the stored progress and consists of pages (`page`).
A leader adds an index by key (`keys`). What is deferred and woken when is decided in `placement`.

This is unrelated to the SDK's `Message.defer`, with which a worker keeps its lease and settles later.
"""
