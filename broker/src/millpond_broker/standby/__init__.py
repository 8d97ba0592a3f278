"""A cluster's role, and the moments that a mirror stages (rules M1 and M2)."""
