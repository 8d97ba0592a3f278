"""Where jobs are kept: `cluster`, `directory` and `memory` implement `tasks._rules.port.Port`.

`thread` is the session that opens a cluster or a directory, and `sharing` lets several processes use one
directory. `base` has what those backends share, and `names` the names of their topics.
"""
