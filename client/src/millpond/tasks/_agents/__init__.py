"""The replay rules for agents (rule J11). `millpond.pydantic_ai` is the caller; this package imports no
agent library.

- `names`: the names of an agent's steps.
- `prompts`: the digests that identify a run.
- `runs`: which stored run belongs to which call of the agent.
- `paths`: whether a run has skipped a stored tool call or approval.
- `tools`: lets a started tool finish.
- `waiting`: short waits for other branches.
"""
