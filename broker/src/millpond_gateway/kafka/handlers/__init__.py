"""Handlers of the requests about topics, records and logins. Groups and transactions have their own."""
