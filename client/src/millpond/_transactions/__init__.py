"""The inside of transactions, which knows no public class of the SDK.

`parts` says what a transaction gets of a producer or a worker, and `participant` what it tells those who take
part: `tables`, the `offsets` of consumers, and the `acks` of messages. `buffer` keeps changes until the
commit, and `steps` begins, commits and aborts.
"""
