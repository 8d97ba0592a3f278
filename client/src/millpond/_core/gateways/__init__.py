"""Decisions that only gateways need."""
