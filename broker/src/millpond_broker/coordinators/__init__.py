"""What all features with a replicated state machine on an internal topic share (rules H1 to H8)."""
