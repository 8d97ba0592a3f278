"""The replicated log of metadata commands: its interface, encoding, files on disk and implementations.

Only this package may import a Raft library. A single voter uses the same Raft log without one.
"""
