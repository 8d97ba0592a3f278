"""What both ends of a produce, fetch or work stream share: writing its messages, and moving it off gRPC.

A gRPC message passes two more threads at each end, which costs more than all else in a small send. So a busy
stream moves its messages to a *direct connection*, a socket of the event loop. The gRPC call stays open. It
has identified the caller, notices a peer that is gone, and carries the status at the end.
Rule N5 has the steps of the move.
"""
