package millpond

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

const (
	deadLetters    = ".dlq"
	reasonRunesMax = 1000 // brokers store no more
)

// Message is a record of a work queue. Its Topic is the one that stores it, such as "mails.low".
type Message struct {
	Record
	Priority Priority
	// Attempt counts from 1. IsLast says that a failure makes the message a dead letter.
	Attempt int
	IsLast  bool
	// IsRedriven says that it was a dead letter. It has its original place.
	IsRedriven bool
}

// ID is the topic, partition and offset, which are the same at every attempt and in every language. A restored
// or recreated topic reuses them, so deduplicate by an ID that the producer has put in the message.
func (m *Message) ID() string { return fmt.Sprintf("%s-%d-%d", m.Topic, m.Partition, m.Offset) }

// A Handler does a message's work. With nil the message is done. After an error or a panic it is retried, and
// in the end becomes a dead letter; see [Reject] and [RetryAfter]. The context ends at the [TimeLimit], when
// the message is cancelled, and when the [Grace] of a stop is over.
type Handler func(ctx context.Context, m *Message) error

type verdictError struct {
	error
	verdict pb.Verdict
	delayMs *uint64
}

func (e verdictError) Unwrap() error { return e.error }

// Reject returns an error with which a handler makes its message a dead letter at once.
func Reject(reason error) error {
	return verdictError{error: orElse(reason, "rejected"), verdict: pb.Verdict_VERDICT_REJECT}
}

// RetryAfter returns an error with which a handler chooses the delay before the next attempt.
func RetryAfter(delay time.Duration, reason error) error {
	delayMs := proto.Uint64(uint64(max(0, delay.Milliseconds())))
	return verdictError{orElse(reason, "failed"), pb.Verdict_VERDICT_NACK, delayMs}
}

func orElse(err error, text string) error {
	if err == nil {
		return errors.New(text)
	}
	return err
}

// outcome is what becomes of some offsets of one lease.
type outcome struct {
	ticket, start, end uint64
	verdict            pb.Verdict
	delayMs            *uint64
	reason             string
	isUnstarted        bool
}

func (o outcome) with(verdict pb.Verdict) outcome {
	o.verdict = verdict
	return o
}

func (o outcome) after(err error) outcome {
	if err == nil {
		return o.with(pb.Verdict_VERDICT_ACK)
	}
	chosen := verdictError{verdict: pb.Verdict_VERDICT_NACK}
	errors.As(err, &chosen)
	reason := []rune(fmt.Sprint(err)) // which also replaces what is not UTF-8
	o.delayMs, o.reason = chosen.delayMs, string(reason[:min(len(reason), reasonRunesMax)])
	return o.with(chosen.verdict)
}

// job is a leased message.
type job struct {
	Message
	partition   *workPartition
	lease       outcome
	size        int
	expiresMs   int64 // 0: never
	isSuspect   bool
	isOrdered   bool
	isAbandoned bool // its handler has passed the time limit, and its outcome no longer counts
	position    int  // its index in the worker's running
	ctx         lazyContext
}

// lazyContext is a context with a deadline whose timer is set only when somebody asks. That timer would
// double the cost of a message.
type lazyContext struct {
	context.Context
	deadline    time.Time
	mu          sync.Mutex
	real        context.Context
	end         context.CancelFunc
	isCancelled bool
}

func (c *lazyContext) made() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.real == nil {
		if c.real, c.end = context.WithDeadline(c.Context, c.deadline); c.isCancelled {
			c.end()
		}
	}
	return c.real
}

func (c *lazyContext) cancel() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isCancelled = true; c.end != nil {
		c.end()
	}
}

func (c *lazyContext) Deadline() (time.Time, bool) { return c.deadline, true }
func (c *lazyContext) Done() <-chan struct{}       { return c.made().Done() }
func (c *lazyContext) Err() error                  { return c.made().Err() }
func (c *lazyContext) Value(key any) any           { return c.made().Value(key) }

func (j *job) init(p *workPartition, leased *pb.LeasedMessages, r *Record) {
	j.Record, j.Priority, j.Attempt = *r, priorities[p.tier], int(leased.Failures)+1
	j.lease = outcome{ticket: leased.Ticket, start: uint64(r.Offset), end: uint64(r.Offset) + 1}
	j.partition, j.size, j.isSuspect = p, r.size(), leased.Deaths >= suspectDeaths
	j.isOrdered = leased.Order != pb.Order_ORDER_NONE
	j.Topic, j.Partition, j.IsLast = p.topic, int(p.id.number), leased.GetLast()
	j.IsRedriven = leased.Redriven
	if p.isRedriven {
		j.revive()
	}
	if p.hasLetters {
		return // dead letters do not expire (rule Q10)
	}
	if leased.TtlMs > 0 {
		j.expiresMs = r.Timestamp.UnixMilli() + int64(leased.TtlMs)
	}
	if text := r.Header("millpond-expires"); text != nil {
		if ms, err := strconv.ParseUint(
			string(text),
			10,
			63,
		); err == nil &&
			(j.expiresMs == 0 || int64(ms) < j.expiresMs) {
			j.expiresMs = max(1, int64(ms))
		}
	}
}

// revive turns a dead letter back into its message (rule Q10).
func (m *Message) revive() {
	m.IsRedriven = true
	partition, err := strconv.Atoi(string(m.Header("millpond-dead-partition")))
	offset, other := strconv.ParseInt(string(m.Header("millpond-dead-offset")), 10, 64)
	if err != nil || other != nil {
		return
	}
	m.Topic, m.Partition, m.Offset = strings.TrimSuffix(m.Topic, deadLetters), partition, offset
	m.Headers = slices.DeleteFunc(slices.Clone(m.Headers), func(h Header) bool {
		return h.Name == "millpond-expires" || h.Name == "millpond-reply-to" ||
			h.Name == "millpond-request-id"
	})
}
