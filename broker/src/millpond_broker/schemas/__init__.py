"""The schema registry, and the checks of records against it. `core/schemas/` has the decisions."""
