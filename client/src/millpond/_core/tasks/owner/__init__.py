"""The owner of jobs: the leader of a job's partition decides each change of it (rules J1 to J9).

`machine.decide` is the one pure function. It takes a command, reads and writes keys of one partition through
a `Change`, and returns the answer. What has to happen elsewhere follows from the records that it writes:
`effects` derives that, and `performing` does it once the records are committed. Brokers, directories and
the test fixture all run this code.
"""
