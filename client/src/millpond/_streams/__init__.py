"""What both ends of a produce, fetch or work stream share: writing its messages, and moving it off gRPC.

A gRPC message passes two more threads at each end, which costs more than all else in a small send. So a busy
stream moves its messages to a *direct connection*, a socket of the event loop. The gRPC call stays open. It
has identified the caller, notices a peer that is gone, and carries the status at the end.

1. The client opens the call with a `wish` in its metadata. Older brokers ignore it.
2. After some messages, the broker sends an `Offer` among its responses.
3. The client connects to the offered port, with TLS if the call has it, and sends the ticket. The broker
   answers with the receipt. Meanwhile the stream goes on over gRPC, and stays there if this fails.
4. The client writes MOVED on the call, and then its requests on the socket. The broker reads the socket only
   after MOVED, and moves its responses in the same way. So the order of messages is kept.
5. Each end writes END after its last message. The broker then ends the call.
"""
