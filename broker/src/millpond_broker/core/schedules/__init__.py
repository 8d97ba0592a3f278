"""Scheduled messages: which are due when, and what a coordinator stores about them.

`machine.py` is the replicated state machine, and `due_index.py` its index in memory. To *post* a message is
to write it to its target topic once it is due.
"""
