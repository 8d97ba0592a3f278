"""Consumer groups: their coordinator, the streams of members, and lag. `core/groups/` has the decisions."""
