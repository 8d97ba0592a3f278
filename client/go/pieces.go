package millpond

import (
	"slices"
	"time"

	"google.golang.org/grpc"
)

// gRPC shows only whole messages, so on a slow link a large one would look like silence. It goes in pieces
// until its receiver has found the link fast, and again after a second without a large message (rule N4).
const (
	pieceBytes   = 32 << 10
	samplePieces = 16 // a link is fast if so many follow the first within sampleTime
	sampleTime   = 125 * time.Millisecond
	verdictWait  = 20 * time.Millisecond
	fastTime     = time.Second // after so long without a large message, a link must prove again that it is fast
)

// noteFast lets large requests go whole for fastTime from now.
func (s *stream) noteFast() {
	until := time.Now().Add(fastTime)
	s.fastUntil.Store(&until)
}

// isFast says whether the broker's verdict on the link still holds.
func (s *stream) isFast() bool {
	until := s.fastUntil.Load()
	return until != nil && time.Now().Before(*until)
}

// writePieces sends a request on the call.
func (s *stream) writePieces(call grpc.ClientStream, data []byte) error {
	if len(data) <= pieceBytes {
		return call.SendMsg(data)
	}
	select { // an earlier verdict must not end the wait for the next one
	case <-s.verdict:
	default:
	}
	count := 0
	for len(data) > pieceBytes && s.knowsSigns.Load() && !s.isFast() {
		if err := call.SendMsg(slices.Concat([]byte(noticePiece), data[:pieceBytes])); err != nil {
			return err
		}
		if data, count = data[pieceBytes:], count+1; count == samplePieces+1 {
			select { // or megabytes of pieces, which cost the broker time, would be out before its verdict
			case <-s.verdict:
			case <-time.After(verdictWait):
			}
		}
	}
	if count > 0 {
		data = slices.Concat([]byte(noticeLastPiece), data)
	}
	if s.isFast() {
		defer s.noteFast() // the time counts from the end of the request
	}
	return call.SendMsg(data)
}

// linkSample measures how quickly pieces arrive.
type linkSample struct {
	since  time.Time
	pieces int
}

// isFast counts a piece.
func (l *linkSample) isFast(now time.Time) bool {
	if l.pieces++; now.Sub(l.since) > sampleTime {
		*l = linkSample{since: now}
	}
	return l.pieces == samplePieces
}
