"""The shared code for running replicated state machines on internal topics (rules H1 to H8)."""
