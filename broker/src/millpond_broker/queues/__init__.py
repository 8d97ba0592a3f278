"""Work queues: from the lease of a message to its dead letter. `core/queues/` has the decisions.

`service` builds the parts, and serves the calls of `rpc/queues.py`. A partition's leader runs a `dispatcher`
for each queue, which leases messages to workers (`worker_stream`) and to callers without a stream
(`receipt_calls`). Its `step_writer` stores their outcomes with the group's `coordinator`. `registry` keeps
the queues and their settings in the metadata, and `backlog` tells retention and producers how far the queues
have got.
"""
