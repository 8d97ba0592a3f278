"""Histories of clients' operations and their results, and a checker for anomalies in them, as in Jepsen.

`millpond check` and the tests of clusters use it. This has nothing to do with the history of a job with
steps.
"""
