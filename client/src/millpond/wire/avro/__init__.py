"""Avro as its specification defines it, for brokers and clients alike.

The libraries for Python follow Python's types: they take -1 as the index of an enum, fail at times after the
year 9999, and put no limit on the work that a few bytes can cause.
"""
