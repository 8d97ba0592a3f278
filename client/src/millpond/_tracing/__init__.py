"""The current trace context, and the exporters of spans."""
