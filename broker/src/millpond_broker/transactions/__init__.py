"""Transactions: their coordinator, and the markers that end them. `core/transactions/` has the decisions."""
