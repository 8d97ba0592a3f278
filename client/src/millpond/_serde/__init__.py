"""Converts Python values to bytes and back, without input or output.

`serdes` chooses the serializer for what a user has passed. `millpond.serde` has the public ones.
"""
