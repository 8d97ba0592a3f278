"""What both ends of a produce, fetch or work stream share: writing its messages, and moving it off gRPC.

A gRPC message passes two more threads at each end, which costs more than all else in a small send. So a busy
stream moves its messages to a *direct connection*, a socket of the event loop. The gRPC call stays open. It
has identified the caller, notices a peer that is gone, and carries the status at the end.
Rule N5 has the steps of the move.

`frame_socket` is that socket, `message_writer` writes on either, and `notices` has the control messages.
`pieces` splits large messages on gRPC. `race`, `listening` and `trial_handshake` help to connect and to
listen. The SDK and the broker share this package.
"""
