"""What a broker remembers of its last hour."""
