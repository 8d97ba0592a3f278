"""The metadata log of several voters: PySyncObj with its faults corrected.

voter      one voter: takes messages and time-outs, returns messages and outcomes; has no clock and no thread
library    the only module that imports pysyncobj: its settings, and the parts of it that are replaced
guards     corrections of the library, one method each, with the consequences of leaving it out
log_view   the Raft log in the form that the library expects
pre_vote   prevents elections that are useless or cannot succeed
messages   the messages between voters;  codec: their encoding
thread     the thread that runs a voter
"""
