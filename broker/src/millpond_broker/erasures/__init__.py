"""Erases the records of keys: `preparing` serves the calls before an erasure, and `eraser` carries it out."""
