"""Who calls, what the caller may do, and how much. `core/access/` has the decisions."""
