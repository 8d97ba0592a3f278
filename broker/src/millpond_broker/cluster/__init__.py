"""A broker's part in its cluster: bootstrapping, joining and leaving, heartbeats, and the controller.

These modules do the I/O. The decisions are in `core/cluster/`.
"""
