"""The output of a job: the items that its body emits, for readers that follow it (rule J15).

An output is a list of *lines* that only grows. A line is an item, or a note about items. Each item belongs to
a *part*: one try of a step's function, or a stretch of the body outside steps. A *restart mark* is the note
that withdraws parts, because the code that has emitted them runs again.

- `encoding` has the lines and the cursors, and `stored` the keys in which the lines lie.
- `tasks._rules.output_writing` decides in the worker which lines to add. The job's owner appends them in
  `owner.output`, and never looks into them.
- `tasks._rules.output_reading` follows an output. It needs no command, since it only reads keys.
"""
