"""The formats of messages and stored data, as pure functions without files, sockets, clocks or threads.

Apart from generated code, this is the only package that client and broker share. `batch` encodes and decodes
whole record batches; it uses `header`, `columns` and `compression`. `frame` is what a replica writes before
each stored batch. The other modules are `record`, `names`, `partitioner`, `ranges` and `errors`.
"""
