"""The format of record batches.

`batch` encodes and decodes whole batches; it uses `header`, `columns` and `compression`. `frame` is what a
replica writes before each stored batch. `record` has the types that readers get.
"""
