"""The metadata log of several voters: PySyncObj with its faults corrected.

voter           one voter: takes messages and time-outs, and returns messages and outcomes; begin here
thread          the thread that runs a voter, which has no clock and no thread of its own
library         the only module that imports pysyncobj: its settings, and the parts of it that are replaced
guards          corrections of the library, one method each, with the consequences of leaving it out
log_view        the Raft log in the form that the library expects
proposals       the commands that wait for their outcome
held_messages   outgoing messages, until the Raft log is synced
compaction      when a snapshot is taken
pre_vote        prevents elections that are useless or cannot succeed
after_reboot    whom a voter may support if its disk may have forgotten entries
messages        the messages between voters
codec           their encoding

"The library" is PySyncObj throughout. A "§" cites Raft's paper or dissertation.
"""
