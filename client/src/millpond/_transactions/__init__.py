"""The inside of transactions, which knows no public class of the SDK.

- `buffer` keeps a transaction's changes until the commit, and `steps` begins, commits and aborts it.
- A `participant` changes together with a transaction: `tables`, the `offsets` of consumers, and the `acks` of
  messages.
- `parts` is how a transaction reaches into a public object, such as a producer or a worker.

`transaction.py`, `changes.py` and `processing.py` are the public API on top.
"""
