"""The formats of messages and stored data, as pure functions without files, sockets, clocks or threads.

Client and broker both import this package. `records` has the format of batches, `schemas` those of schemas,
and `errors` the table of errors. Each other module holds one format, or the names and limits of one feature,
on which both sides must agree.
"""
