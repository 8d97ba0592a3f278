"""Gateways: processes that let programs speak other protocols with a cluster. They use only the public SDK.

Each protocol is a package, and `shared` has what they have in common.
"""
