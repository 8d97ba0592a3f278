"""Scheduled messages, which enter their topic when they are due. `core/schedules/` has the decisions."""
