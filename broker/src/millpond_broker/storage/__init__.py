"""The logs on disk. Everything in this package uses one replaceable file layer, `files`.

`directory` identifies and locks a data directory. `log` is the log of one partition. It consists of
`segment`s with sparse `index`es, of which the last may end in `prepared` space; `recovery` opens it and
`reading` reads it, while truncation and retention shorten it.
`replica` verifies the batches that a leader has pushed. `document` is a small checksummed file for
checkpoints and settings; `group_commit` makes the unsynced segments of many logs durable in one call, as
`journal` (with `journal_file` and `journal_ends`) does for small appends, and `postponed` keeps a log's other
writes for another thread. Only `side_by_side` starts threads and reads a clock: callers pass `now_ms` and
decide where a blocking call runs.
"""
