"""The owner of jobs: the leader of a job's partition decides each change of that job (rules J1 to J9).

`machine.decide` is the one pure function. It takes a command, reads and writes keys of one partition through
a `Change`, and returns the answer. What has to happen elsewhere follows from the records that it writes:
`effects` derives that, and `performing` does it once the records are committed.

- `commands` has all commands and answers, and `machine` the table of their handlers.
- `starting` and `unique` make a job, `running` has what workers do with it, and `finalizing` ends it.
- `steps` and `channels` keep a job's history, and `batches` counts the jobs that it waits for.
- `ordering` keeps the jobs with one `order` value in order, and `pausing` pauses such a value.
- `output` keeps what a job emits.
- `records` has the transitions that these share. Its functions return a new `Status`; only `save` writes.
- `catalog` lists jobs.

Brokers and directories run this code in `_jobs.host`, and the test fixture in
`tasks.backends._memory_owner`.
"""
