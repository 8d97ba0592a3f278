"""Histories of clients' operations and their results, and a checker for anomalies in them."""
