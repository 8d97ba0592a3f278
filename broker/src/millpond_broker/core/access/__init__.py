"""Authentication and authorization: who a call comes from, and what the caller may do."""
