"""Runs calls in the threads and asyncio tasks of a body.

- `threads`, `coroutines`: how a call blocks in a thread, and how it waits in an asyncio task.
- `activity`: counts the calls that are under way.
- `turns`, `suspension`: for an event loop, the delivery of outcomes, and when waiting branches end the pass.
- `timers`, `expiries`: the timers that a body sets on its event loop, and their places among the outcomes.
- `branches`: what private parts of asyncio tell about a job's tasks.
"""
