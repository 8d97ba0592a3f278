package millpond

import (
	"math"
	"time"
)

const (
	holdFactor   = 4 // typical response times for which a request holds batches back
	holdMin      = 10 * time.Millisecond
	holdMax      = 250 * time.Millisecond
	behindMargin = 3 * time.Millisecond
)

// backpressure makes open batches wait for the response to earlier requests while a broker is behind, so
// that it gets fewer and larger batches. A broker is behind if its responses take much longer than its
// fastest one; a slow disk or network alone holds nothing back. A request is pending only until the first
// response to it or to a later request, so a stalled partition does not hold back the others.
type backpressure struct {
	pending          []pendingRequest // oldest first; bounded by the batches in flight
	fastest, typical time.Duration
}

type pendingRequest struct {
	firstAttempt uint64
	newestRecord uint64 // of the producer, when the request was sent
	sentAt       time.Time
}

// responded records a response. Rejections are not timed, because they do not wait for replication.
func (b *backpressure) responded(attempt uint64, now time.Time, isAcknowledged bool) {
	var took time.Duration
	for len(b.pending) > 0 && b.pending[0].firstAttempt <= attempt {
		took = now.Sub(b.pending[0].sentAt)
		b.pending = b.pending[1:]
	}
	if took == 0 || !isAcknowledged {
		return
	}
	if b.fastest == 0 || took < b.fastest {
		b.fastest = took
	}
	// The sample is capped, so that a single stall does not lengthen later waits much.
	b.typical += (min(took, 2*b.holdTime()) - b.typical) / 4
}

// holds returns the record number after which open batches wait, and for how long at most.
func (b *backpressure) holds(now time.Time) (after uint64, left time.Duration) {
	isBehind := len(b.pending) > 0 &&
		max(b.typical, now.Sub(b.pending[0].sentAt)) > b.fastest*3/2+behindMargin
	if isBehind {
		for _, request := range b.pending {
			if left := b.holdTime() - now.Sub(request.sentAt); left > 0 {
				return request.newestRecord, left
			}
		}
	}
	return math.MaxUint64, 0
}

func (b *backpressure) holdTime() time.Duration {
	return min(max(holdFactor*b.typical, holdMin), holdMax)
}
