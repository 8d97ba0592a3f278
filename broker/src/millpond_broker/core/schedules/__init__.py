"""Scheduled messages: which are due when, and what a coordinator stores about them.

`machine.py` is the replicated state machine, and `due_index.py` its index in memory. Once a message is due,
it is produced to its target topic.
"""
