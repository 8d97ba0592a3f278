"""The formats of messages and stored data, as pure functions without files, sockets, clocks or threads.

Client and broker both import this package. `batch` encodes and decodes whole record batches; it uses
`header`, `columns` and `compression`. `frame` is what a replica writes before each stored batch. `record` has
the types that readers get, and `errors` the table of errors. Each other module holds one format, or the names
and limits of one feature, on which both sides must agree.
"""
