"""Implements `millpond up`: supervises the brokers of a local cluster, and manages their directory."""
