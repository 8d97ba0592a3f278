"""Connects traces to the outside: `current` has the current trace context, and `otlp` and `span_file` export
spans. `_core/tracing.py` makes the spans, and the public module `tracing` sets all this up.
"""
