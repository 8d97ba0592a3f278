"""What a mirror stores about its standby, and its decisions (rules M2 and M3).

`head` is the stored state, `copies` decides about the copies of topics and partitions, and `rights` about
users, tokens, rules and quotas. The package `millpond.mirror` does the I/O.
"""
