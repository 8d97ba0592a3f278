package millpond

import (
	"testing"
	"time"
)

func TestOnlyABrokerThatIsBehindHoldsBatchesBack(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		fastest, usual, elapsed time.Duration
		response                uint64
		isHeld                  bool
	}{
		"overloaded":                       {ms, 50 * ms, 40 * ms, 0, true},
		"in the same step":                 {ms, 50 * ms, 0, 0, false},
		"slow network":                     {50 * ms, 50 * ms, 40 * ms, 0, false},
		"no response in time":              {ms, time.Second, 250 * ms, 0, false},
		"only a stalled partition":         {ms, ms, 10 * ms, 0, false},
		"another partition has a response": {ms, 50 * ms, 40 * ms, 101, false},
		"an earlier request has one":       {ms, 50 * ms, 40 * ms, 99, true},
	} {
		b, now := backpressure{}, time.Now()
		for attempt, took := uint64(1), c.fastest; attempt < 20; attempt, took = attempt+1, c.usual {
			b.sent(pendingRequest{attempt, now})
			b.responded(attempt, now.Add(took), true)
		}
		b.sent(pendingRequest{100, now})
		b.responded(c.response, now.Add(c.elapsed), true)
		if left := b.holdsFor(now.Add(c.elapsed)); (left > 0) != c.isHeld {
			t.Errorf("%s: batches wait for %v", name, left)
		}
	}
}

func TestABatchIsHeldWithinItsOwnLimits(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct{ responseTime, timeout, want time.Duration }{
		"slow partition":    {200 * ms, time.Minute, 249 * ms},
		"healthy partition": {ms, time.Minute, 9 * ms},
		"short timeout":     {200 * ms, time.Second, 100 * ms},
	} {
		b, now := backpressure{fastest: ms, typical: 200 * ms}, time.Now()
		b.sent(pendingRequest{1, now.Add(-ms)})
		b.sent(pendingRequest{2, now})
		batch := &outBatch{deadline: now.Add(c.timeout), partition: &outPartition{responseTime: c.responseTime}}
		if left := b.holdsBatchFor(batch, c.timeout, now); left != c.want {
			t.Errorf("%s: the batch waits for %v", name, left)
		}
	}
}
