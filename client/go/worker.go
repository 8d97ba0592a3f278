package millpond

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"millpond.invalid/millpond/internal/pb"
)

const (
	concurrencyMax = 10_000
	suspectDeaths  = 2                // rule Q6
	suspectWait    = 30 * time.Second // after this, a suspect begins although other handlers still run
	cancelWait     = 5 * time.Second  // how long cancelled handlers get to return
	abandonedMax   = 100              // so many handlers, beyond the concurrency, may hang. More end the worker
)

// worker has the handlers of one call of Work. Its streams are in leases.go.
type worker struct {
	linkOwner
	topic, group     string
	handler          Handler
	concurrency      int
	retries          *pb.RetryDelays
	grace, timeLimit time.Duration
	tiers            []Priority
	id               string
	isTraced         bool // the logger takes leases and acknowledgements

	handling  context.Context // the parent of the handlers' contexts
	executors sync.WaitGroup  // one for each of the concurrency; a goroutine that is lost passes its place on
	abandoned int             // handlers that hang past their time limit
	checkedAt time.Time       // for such handlers

	idle      sync.Cond // handlers wait here
	progress  broadcast
	running   []*job
	suspects  []*job
	suspectAt time.Time // since when the first suspect waits
	isAlone   bool      // a suspect runs
	holdUntil time.Time // no message begins before, so that all priorities have arrived
	isStopped bool
	isDone    bool
	refusal   *Error // of a broker, after which no outcome is stored
	failure   error  // why the worker has stopped itself
	stop      context.CancelFunc

	partitions map[partitionID]*workPartition
	links      []*workLink
	planned    *view
	redriven   map[string]bool // the topics that have redriven dead letters
	numbers    uint64
	isStalled  bool
	begun      int // messages since pacedAt
	begunAt    time.Time
	pacedAt    time.Time
	pace       float64 // messages a second
}

// A WorkerOption configures [Client.Work].
type WorkerOption func(*worker)

// Concurrency is how many handlers run at once. The default is 1.
func Concurrency(handlers int) WorkerOption { return func(w *worker) { w.concurrency = handlers } }

// Retries sets the delay before each further attempt. Without delays, the first failure is the last. The
// default is the queue's setting.
func Retries(delays ...time.Duration) WorkerOption {
	return func(w *worker) {
		w.retries = &pb.RetryDelays{}
		for _, delay := range delays {
			w.retries.DelaysMs = append(w.retries.DelaysMs, uint64(max(0, delay.Milliseconds())))
		}
	}
}

// TimeLimit is the deadline of a handler's context. The default is an hour.
//
// A handler that has not returned five seconds later, or after twice the limit if that is sooner, is given
// up: the worker logs a warning, fails the attempt, and starts another handler in its place. Go cannot end the
// old one, so the retry may run beside it. If more than the [Concurrency] and a hundred hang, [Client.Work]
// returns [ErrOperationTimeout].
func TimeLimit(limit time.Duration) WorkerOption { return func(w *worker) { w.timeLimit = limit } }

// Grace is how long running handlers may go on after a stop. The default is 25 seconds.
func Grace(grace time.Duration) WorkerOption { return func(w *worker) { w.grace = grace } }

// OnlyPriorities leaves the other priorities to other workers.
func OnlyPriorities(only ...Priority) WorkerOption {
	return func(w *worker) { w.tiers = slices.Clone(only) }
}

// Work handles the messages of a topic's queue, together with the group's other workers in any language. Each
// message is handled at least once. If the queue has an order, each key runs one message at a time.
//
// When the context ends or the client is closed, Work gives back the messages that have not begun, lets
// running handlers finish, and waits until their outcomes are durable. It then returns nil. After the
// [Grace], it cancels the handlers' contexts, and those messages return to the queue without a failure.
//
// If a handler still runs five seconds after the grace, Work returns [ErrOperationTimeout].
//
// A message is delivered again if its lease ends before its outcome is stored. The lease ends if the worker
// has not reconnected five seconds after its stream broke, or ten seconds after a fail-over. A message is
// never delivered again once its acknowledgement is stored. A worker begins no message whose lease may have
// ended. It gets redriven dead letters, and skips expired messages.
func (c *Client) Work(
	ctx context.Context,
	topic, group string,
	handler Handler,
	options ...WorkerOption,
) error {
	w := &worker{
		topic:       topic,
		group:       group,
		handler:     handler,
		concurrency: 1,
		grace:       25 * time.Second,
		timeLimit:   time.Hour,
		tiers:       priorities,
		id:          rand.Text(),
		isTraced:    c.log.Enabled(ctx, slog.LevelDebug),
		partitions:  map[partitionID]*workPartition{},
		redriven:    map[string]bool{},
	}
	for _, option := range options {
		option(w)
	}
	if err := w.check(); err != nil {
		return err
	}
	if _, err := c.topic(ctx, topic); err != nil {
		return err
	}
	ctx, w.stop = context.WithCancel(ctx)
	defer w.stop()
	ended := make(chan struct{})
	defer close(ended)
	disown, err := c.own(stageWorkers, func() error {
		w.stop()
		<-ended
		return nil // the caller of Work gets the error
	})
	if err != nil {
		return err
	}
	defer disown()
	w.init(c, "a worker gets no messages")
	defer w.end()
	w.idle.L = &w.mu
	handling, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	w.handling = handling
	w.goroutines.Go(func() { w.loop(w.step) })
	w.executors.Add(w.concurrency)
	for range w.concurrency {
		go w.handle()
	}
	<-ctx.Done()
	if err = w.shutDown(cancel); err == nil {
		w.executors.Wait()
	}
	return err
}

func (w *worker) check() error {
	switch {
	case w.handler == nil:
		return errorf(ErrInvalidConfig, "a worker needs a handler")
	case w.concurrency < 1 || w.concurrency > concurrencyMax:
		return errorf(
			ErrInvalidConfig,
			"Concurrency must be from 1 to %d, not %d",
			concurrencyMax,
			w.concurrency,
		)
	case w.timeLimit <= 0 || w.grace < 0:
		return errorf(ErrInvalidConfig, "TimeLimit must be greater than 0, and Grace at least 0")
	case len(w.tiers) == 0 || slices.ContainsFunc(w.tiers, Priority.isUnknown):
		return errorf(ErrInvalidConfig, "the priorities must be some of %v, not %v", priorities, w.tiers)
	}
	return checkName(ErrInvalidGroupName, w.group)
}

func (w *worker) shutDown(cancelHandlers func()) (err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	await := func(most time.Duration, condition func() bool) bool {
		ctx, cancel := context.WithTimeout(context.Background(), most)
		defer cancel()
		w.wake.raise()
		for !condition() && w.progress.wait(ctx, &w.mu) {
		}
		return condition()
	}
	w.isStopped = true
	w.idle.Broadcast()
	w.releaseWaiting(func(*job) bool { return true })
	isIdle := func() bool { return len(w.running) == 0 }
	await(w.grace, isIdle)
	cancelHandlers()
	await(cancelWait, isIdle)
	if hanging := len(w.running) + w.abandoned; hanging > 0 {
		err = errorf(ErrOperationTimeout, "%d handlers ignore their context, and still run", hanging)
	}
	if !await(w.client.timeout, func() bool { return w.refusal != nil || w.isSettled() }) {
		late := errorf(ErrOperationTimeout, "some outcomes are not durable, so their messages may come again")
		err = errors.Join(err, late.withOutcome(true))
	}
	w.isDone = true
	for _, l := range w.links {
		l.send(&pb.WorkRequest{Done: true})
		l.send(nil)
	}
	await(pingInterval, func() bool { return len(w.links) == 0 })
	if w.refusal != nil {
		return errors.Join(w.refusal, w.failure, err)
	}
	return errors.Join(w.failure, err)
}

// handle is one of the worker's executors: it runs one message at a time.
func (w *worker) handle() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for !w.isStopped {
		j := w.take()
		if j == nil {
			w.idle.Wait()
			continue
		}
		now := time.Now()
		if isOutdated(j.partition.confirmedAt, now) { // another worker may have the message (rule Q2)
			w.settle(j, j.unstarted())
			continue
		}
		w.begun++
		if j.expiresMs != 0 && now.UnixMilli() >= j.expiresMs {
			w.settle(j, j.lease.with(pb.Verdict_VERDICT_EXPIRE))
			continue
		}
		if w.run(j, now); j.isAbandoned {
			return // another goroutine has taken its place
		}
	}
	w.executors.Done()
}

// run calls the handler without the lock.
func (w *worker) run(j *job, now time.Time) {
	j.ctx.Context, j.ctx.deadline = w.handling, now.Add(w.timeLimit)
	j.position, w.running = len(w.running), append(w.running, j)
	w.mu.Unlock()
	err := errGoexit
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v\n%s", cause, debug.Stack())
		}
		j.ctx.cancel()
		result := j.lease.after(err)
		if result.verdict == pb.Verdict_VERDICT_NACK && w.handling.Err() != nil {
			result = j.lease.with(pb.Verdict_VERDICT_RELEASE)
		} else if err != nil {
			w.client.log.Warn("millpond: a handler has failed",
				"id", j.ID(), "attempt", j.Attempt, "error", err)
		}
		w.mu.Lock()
		if j.isAbandoned {
			if w.abandoned--; j.isOrdered { // the message has kept its key until now (rule Q7)
				w.settle(j, j.lease.after(w.lateError()))
			}
			return
		}
		if err == errGoexit { // this goroutine ends, so another takes its place
			go w.handle()
		}
		w.forget(j)
		w.settle(j, result)
	}()
	err = w.handler(&j.ctx, &j.Message)
}

// forget takes a message from the running ones.
func (w *worker) forget(j *job) {
	last := w.running[len(w.running)-1]
	w.running[j.position], last.position = last, j.position
	w.running = slices.Delete(w.running, len(w.running)-1, len(w.running))
}

// abandonOverdue gives up the handlers that ignore their time limit.
func (w *worker) abandonOverdue(now time.Time) {
	if now.Sub(w.checkedAt) < tick {
		return
	}
	w.checkedAt = now
	patience := min(cancelWait, w.timeLimit)
	for _, j := range slices.Backward(w.running) { // forget moves the last one forward
		if now.Sub(j.ctx.deadline) > patience {
			w.abandon(j)
		}
	}
}

func (w *worker) lateError() error {
	return fmt.Errorf("the handler took longer than its time limit of %v", w.timeLimit)
}

func (w *worker) abandon(j *job) {
	late := w.lateError()
	// The handler still owns the message, so this names it by its lease.
	w.client.log.Warn("millpond: a handler ignores its time limit; another takes its place",
		"topic", j.partition.topic, "partition", j.partition.id.number, "offset", j.lease.start, "error", late)
	j.isAbandoned = true
	w.abandoned++
	if w.forget(j); j.isOrdered {
		w.vacate(j)
	} else {
		w.settle(j, j.lease.after(late))
	}
	if w.abandoned > w.concurrency+abandonedMax {
		w.isStopped = true // no further message begins
		w.failure = errorf(ErrOperationTimeout, "too many handlers hang past their time limit")
		w.stop()
	}
	go w.handle()
}

var errGoexit = errors.New("the handler has called runtime.Goexit")

func (w *worker) settle(j *job, result outcome) {
	j.partition.outcomes = appendOutcome(j.partition.outcomes, result)
	w.vacate(j)
}

// vacate lets another message take the place of this one.
func (w *worker) vacate(j *job) {
	if j.isSuspect {
		j.isSuspect, w.isAlone = false, false
		w.idle.Broadcast()
	}
	w.wake.raise()
}

// take returns the message that begins next, or nil. Priorities take turns by their weights, and a message
// with which workers have died runs alone (rule Q6).
func (w *worker) take() *job {
	if w.isAlone || !w.holdUntil.IsZero() {
		return nil
	}
	if len(w.suspects) > 0 {
		if len(w.running) > 0 && time.Since(w.suspectAt) < suspectWait {
			return nil
		}
		j := w.suspects[0]
		w.suspects, w.suspectAt, w.isAlone = w.suspects[1:], time.Now(), true
		return j
	}
	var sharing [5]float64
	for _, l := range w.links {
		if len(l.ready) > 0 {
			sharing[l.tier]++
		}
	}
	var best *workLink
	total := 0.0
	for _, l := range w.links {
		if len(l.ready) > 0 {
			weight := weights[l.tier] / sharing[l.tier]
			if l.turn, total = l.turn+weight, total+weight; best == nil || l.turn > best.turn {
				best = l
			}
		}
	}
	if best == nil {
		return nil
	}
	j := best.ready[0]
	best.ready[0] = nil
	best.turn, best.ready, best.readyBytes = best.turn-total, best.ready[1:], best.readyBytes-j.size
	if len(best.ready) == 0 {
		w.wake.raise()
	}
	return j
}

// unstarted returns the outcome that gives back a message which has not begun.
func (j *job) unstarted() outcome {
	result := j.lease.with(pb.Verdict_VERDICT_RELEASE)
	result.isUnstarted = true
	return result
}

// releaseWaiting gives back the chosen ones of the messages that have not begun.
func (w *worker) releaseWaiting(isChosen func(*job) bool) {
	release := func(j *job) bool {
		if !isChosen(j) {
			return false
		}
		if j.partition.outcomes = append(j.partition.outcomes, j.unstarted()); !j.isSuspect {
			j.partition.link.readyBytes -= j.size
		}
		return true
	}
	w.suspects = slices.DeleteFunc(w.suspects, release)
	for _, l := range w.links {
		l.ready = slices.DeleteFunc(l.ready, release)
	}
}
