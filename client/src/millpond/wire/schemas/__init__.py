"""The formats of schemas and their values. `framing` is how a value names its schema."""
