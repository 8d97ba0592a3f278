"""Deferred messages: the compact form of records that only wait, and that no worker holds (rule Q17).

An open record costs several objects in memory, and a fail-over has to account for it. A deferred record is
one *row* of 20 bytes. To *wake* it is to make it an open record again.

- `store` has `DeferredMessages`, which is part of the stored progress, and the interface of this package.
- `page` has the rows of some consecutive offsets, and their stored form. Only `store` touches pages.
- `keys` has the kinds of things that a row waits for, and the leader's index by key.

This package only keeps the rows. `placement` decides what is deferred, and when it is woken.

This is unrelated to the SDK's `Message.defer`, with which a worker keeps its lease and settles later.
"""
