"""The backup format, and the decisions about which parts of an earlier backup can be reused."""
