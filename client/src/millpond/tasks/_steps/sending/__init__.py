"""What a body sends out, and no replay may repeat: jobs, messages and output.

- `sends`, `new_sends`: the jobs and messages that a body sends outside steps.
- `children`: which child job belongs to which call.
- `digests`: identifies a call by its arguments.
- `emitting`: the job's output, which is stored in the background and before each outcome.
"""
