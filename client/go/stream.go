package millpond

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// A notice begins with a zero byte, as no protobuf message does (rules N4 and N5).
const (
	noticeOffer     = "\x00offer"
	noticeMoved     = "\x00moved"
	noticeEnd       = "\x00end"
	noticeProbe     = "\x00probe"
	noticeAlive     = "\x00alive"
	noticePiece     = "\x00part"
	noticeLastPiece = "\x00last"
	noticeFast      = "\x00fast"
)

const (
	lastResponsesWait = time.Second // the status of a call may overtake the responses on its socket
	keptFrameBytes    = 4 << 20     // a larger buffer is not used again
)

// stream carries the messages of one call: on gRPC, and after the broker's offer on a direct connection (rule
// N5). It knows nothing of what they mean.
type stream struct {
	cancel     context.CancelFunc
	unsent     chan proto.Message // nil closes this side
	notices    chan string
	verdict    signal       // the broker has said that the link is fast
	misses     atomic.Int32 // how often its owner has looked for a sign of life since the last one
	hasMoved   atomic.Bool  // the responses come on the socket
	knowsSigns atomic.Bool  // the broker takes probes and pieces
	isSilent   atomic.Bool  // its owner has given it up for its silence

	fastUntil atomic.Pointer[time.Time] // until then, the broker wants no pieces; nil before its first verdict

	// These are called by one goroutine at a time. A response is valid until deliver returns.
	opened  func()
	deliver func(response []byte) error
}

// heard notes a sign of life, which any bytes from the broker are (rule N4).
func (s *stream) heard() { s.misses.Store(0) }

// rawCodec lets notices pass among the messages.
type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }

func (rawCodec) Marshal(v any) ([]byte, error) { return v.([]byte), nil }

func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = data
	return nil
}

// run returns why the stream has ended.
func (s *stream) run(ctx context.Context, c *Client, v *view, broker uint32, method string) *Error {
	defer s.cancel()
	ctx, connection, err := c.reach(ctx, v, broker)
	if err != nil {
		return asError(err)
	}
	address := strings.TrimPrefix(connection.Target(), targetScheme)
	s.knowsSigns.Store(true)
	ctx = metadata.AppendToOutgoingContext(ctx, "millpond-signs", "1")
	if wish := c.wish(address); wish != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "millpond-direct", wish)
	}
	both := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
	call, err := connection.NewStream(ctx, both, method, grpc.ForceCodec(rawCodec{}))
	if err != nil {
		return errorOfCall(ctx, err, nil)
	}
	return s.exchange(ctx, call, c, address)
}

// exchange reads the call until its end, and returns once the writer and the move have ended too.
func (s *stream) exchange(ctx context.Context, call grpc.ClientStream, c *Client, address string) *Error {
	var goroutines sync.WaitGroup
	defer goroutines.Wait()
	defer s.cancel()
	m := &move{connected: make(chan net.Conn, 1), followed: make(chan struct{}), ended: make(chan struct{})}
	goroutines.Go(func() { s.write(ctx, call, m.connected) })
	s.opened()
	var pieces []byte
	var sample linkSample
	for {
		var message []byte
		var err error
		if err := call.RecvMsg(&message); err != nil {
			if s.hasMoved.Load() && (err == io.EOF || len(call.Trailer().Get(errorKey)) > 0) {
				select {
				case <-m.ended:
				case <-time.After(lastResponsesWait):
				}
			}
			return errorOfCall(ctx, err, call.Trailer())
		}
		s.heard()
		switch has := func(notice string) bool { return bytes.HasPrefix(message, []byte(notice)) }; {
		case s.hasMoved.Load(): // only the status follows
		case !has("\x00"):
			err = s.deliver(message)
		case has(noticePiece) && len(pieces) < messageBytesMax:
			if pieces = append(pieces, message[len(noticePiece):]...); sample.isFast(time.Now()) {
				s.tell(noticeFast)
			}
		case has(noticePiece):
			err = errTooLong
		case has(noticeLastPiece):
			err, pieces = s.deliver(append(pieces, message[len(noticeLastPiece):]...)), nil
		case has(noticeAlive):
			s.knowsSigns.Store(true)
		case has(noticeFast):
			s.noteFast()
			s.verdict.raise()
		case has(noticeOffer) && m.offer == nil && len(message) >= len(noticeOffer)+offerBytes:
			m.offer = message[len(noticeOffer):]
			goroutines.Go(func() { m.run(ctx, c, address, s) })
		case has(noticeMoved):
			s.hasMoved.Store(true)
			close(m.followed)
		}
		if err != nil {
			return errorOfCall(ctx, err, nil)
		}
	}
}

// write sends the requests on the call, and after MOVED on the socket. A reader learns why that fails.
func (s *stream) write(ctx context.Context, call grpc.ClientStream, connected <-chan net.Conn) {
	var socket net.Conn
	var frame []byte
	for err := error(nil); err == nil; {
		select {
		case <-ctx.Done():
			return
		case socket = <-connected:
			err = call.SendMsg([]byte(noticeMoved))
		case notice := <-s.notices:
			if socket != nil {
				err = writeFrame(socket, []byte(notice))
			} else {
				err = call.SendMsg([]byte(notice))
			}
		case request := <-s.unsent:
			switch {
			case request == nil:
				if socket != nil {
					_ = writeFrame(socket, []byte(noticeEnd))
				}
				_ = call.CloseSend() // it never fails
				return
			case socket == nil:
				var data []byte
				if data, err = proto.Marshal(request); err != nil {
					s.cancel()
					return
				}
				err = s.writePieces(call, data)
			default:
				frame, err = proto.MarshalOptions{}.MarshalAppend(append(frame[:0], 0, 0, 0, 0), request)
				if err != nil {
					s.cancel()
					return
				}
				big.PutUint32(frame, uint32(len(frame)-4))
				if _, err = socket.Write(frame); cap(frame) > keptFrameBytes {
					frame = nil
				}
			}
		}
	}
}

// tell queues a notice, unless the writer is held up. Each kind is repeated while it matters.
func (s *stream) tell(notice string) {
	select {
	case s.notices <- notice:
	default:
	}
}

func writeFrame(socket net.Conn, data []byte) error {
	_, err := socket.Write(append(big.AppendUint32(nil, uint32(len(data))), data...))
	return err
}

// readFrames delivers the responses on a socket, and returns nil after the last.
func (s *stream) readFrames(socket net.Conn) error {
	reader := bufio.NewReader(socket)
	var length [4]byte
	var frame []byte
	for {
		if _, err := io.ReadFull(reader, length[:]); err != nil {
			return err
		}
		size := int64(big.Uint32(length[:]))
		if size > messageBytesMax {
			return errTooLong
		}
		frame = slices.Grow(frame[:0], int(size))[:size]
		for rest := frame; len(rest) > 0; {
			count, err := reader.Read(rest)
			if err != nil {
				return err
			}
			rest = rest[count:]
			s.heard()
		}
		switch {
		case size == 0 || frame[0] != 0:
			if err := s.deliver(frame); err != nil {
				return err
			}
		case string(frame) == noticeEnd:
			return nil
		}
		if cap(frame) > keptFrameBytes {
			frame = nil
		}
	}
}
