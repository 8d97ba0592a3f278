package millpond

import (
	"time"
)

const (
	holdFactor   = 4 // typical response times for which a request holds batches back
	holdMin      = 10 * time.Millisecond
	holdMax      = 250 * time.Millisecond
	behindMargin = 4 * time.Millisecond
)

// backpressure makes open batches wait for the response to earlier requests while a broker is behind, so
// that it gets fewer and larger batches. A broker is behind if its responses take longer than its
// fastest one; a slow disk or network alone holds nothing back. A request is pending only until the first
// response to it or to a later request, so a stalled partition does not hold back the others.
type backpressure struct {
	pending          []pendingRequest // oldest first; bounded by the batches in flight
	gate             pendingRequest   // the one that open batches wait for; they then leave together
	fastest, typical time.Duration
}

type pendingRequest struct {
	firstAttempt uint64
	sentAt       time.Time
}

// sent records a request. It becomes the gate unless the previous gate still holds.
func (b *backpressure) sent(request pendingRequest) {
	if b.holdsFor(request.sentAt) == 0 {
		b.gate = request
	}
	b.pending = append(b.pending, request)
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

// holdsFor returns how much longer open batches wait at most. Those of the gate's own step do not wait.
func (b *backpressure) holdsFor(now time.Time) time.Duration {
	isBehind := len(b.pending) > 0 &&
		max(b.typical, now.Sub(b.pending[0].sentAt)) > b.fastest*9/8+behindMargin
	left := b.holdTime() - now.Sub(b.gate.sentAt)
	if isBehind && b.gate.firstAttempt >= b.pending[0].firstAttempt && left > 0 && now.After(b.gate.sentAt) {
		return left
	}
	return 0
}

// holdsBatchFor limits holdsFor to a tenth of the delivery timeout, and to a few response times of the
// batch's own partition, so that a slow partition does not set the pace. Those count from the latest
// request, so that batches do not leave one by one.
func (b *backpressure) holdsBatchFor(batch *outBatch, timeout time.Duration, now time.Time) time.Duration {
	left := min(b.holdsFor(now), batch.deadline.Sub(now)-timeout+timeout/10)
	if took := batch.partition.responseTime; left > 0 && took > 0 {
		latest := len(b.pending) - 1
		for latest > 0 && b.pending[latest].sentAt.Equal(now) { // skip the requests of this step
			latest--
		}
		left = min(left, max(holdFactor*took, holdMin)-now.Sub(b.pending[latest].sentAt))
	}
	return max(left, 0)
}

func (b *backpressure) holdTime() time.Duration {
	return min(max(holdFactor*b.typical, holdMin), holdMax)
}
