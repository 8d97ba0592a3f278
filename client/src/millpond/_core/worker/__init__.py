"""The worker's logic, without I/O: its leases, how much to prefetch, and which outcomes to send.

A message passes these modules, which `_transport/worker/` drives:

1. `prefetcher` decides how many messages to ask for, and which priority is served next.
2. `tier` has the streams and partitions of one priority. It grants credit, and receives each `lease`.
3. `key_order` holds a message back while an earlier one of its key is unsettled, if the queue has an order.
4. `ready` queues the messages that may start.
5. `messages` is what a handler gets; `traced` adds tracing. The outcome goes back through the `lease`.
"""
