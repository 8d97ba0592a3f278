"""The wire format of Kafka: requests, responses, record batches and error codes. It does no I/O.

`messages` and `reading` decode requests and encode responses. `records` converts batches, with `compression`
and `batch_limits`, and `fetched` puts them together for a Fetch. `errors` has the codes.
"""
