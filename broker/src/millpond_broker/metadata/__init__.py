"""The replicated log of metadata commands: its interface, encoding, files on disk and implementations.

proposer, room          how the rest of the broker reads and changes the metadata; begin here
log                     the interface `MetadataLog`
single_voter            the log of a broker that runs alone
member_log              the log of a broker in a cluster: it votes, observes, or both
voter_group, raft/      the log of one of several voters
voter_base              what `single_voter` and `voter_group` share
observer, observer_feed the two ends of the stream to a broker that does not vote
feed                    the latest image, for the streams of clients
store, raft_log, raft_log_records, snapshots
                        a voter's files
command_codec, mapper   the bytes of commands and snapshots

Only this package may import a Raft library. A single voter uses the same Raft log without one.
"""
