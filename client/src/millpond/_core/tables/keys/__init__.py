"""Reads and writes of single keys, for *lazy* tables, which do not load their topic.

`entries` has what programs get and give, `coding` converts that to bytes, and `router` decides how the calls
reach the leaders.
"""
