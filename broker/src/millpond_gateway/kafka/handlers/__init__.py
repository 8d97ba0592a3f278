"""Handlers of the requests about topics, records and logins, which `kafka.apis` lists.

The handlers for groups and transactions are in `kafka.groups` and `kafka.transactions`.
"""
