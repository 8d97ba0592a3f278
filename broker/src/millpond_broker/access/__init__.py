"""Authentication, authorization and quotas. `core/access/` has the decisions."""
