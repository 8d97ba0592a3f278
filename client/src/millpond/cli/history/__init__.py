"""Histories of clients' operations and their results, and a checker for anomalies in them, as in Jepsen.

This has nothing to do with the history of a job with steps.
"""
