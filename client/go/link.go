package millpond

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
)

const (
	tick          = 50 * time.Millisecond // how often loops look at their deadlines
	pingInterval  = 2 * time.Second
	linkSilence   = 20 * time.Second // twice the time for which a slow follower can hold up a write (rule 9)
	directSilence = 8 * time.Second  // of pings on a direct connection, where each byte shows
	probeInterval = 500 * time.Millisecond
	probesMax     = 6 // on a direct connection
	unsentMax     = 1024
)

// link is a stream to one broker whose owner never blocks on it. The owner's lock guards its fields.
type link[Request, Response any] struct {
	stream
	broker   uint32
	isOpen   bool
	lookedAt time.Time // for signs of life
}

// linkOwner is what the links of a producer, consumer or worker share.
type linkOwner struct {
	client     *Client
	mu         sync.Mutex
	wake       signal
	ctx        context.Context
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
	warner     failureWarner
}

func (o *linkOwner) init(c *Client, what string) {
	o.client, o.wake, o.warner = c, make(signal, 1), failureWarner{log: c.log, what: what}
	o.ctx, o.cancel = context.WithCancel(c.ctx)
}

// loop calls step with the lock after every event, until the owner ends. It rests as long as step says.
func (o *linkOwner) loop(step func(*view, time.Time) time.Duration) {
	ticker := time.NewTicker(tick)
	defer ticker.Stop()
	for o.ctx.Err() == nil {
		v := o.client.view.Load()
		o.mu.Lock()
		rest := step(v, time.Now())
		o.mu.Unlock()
		time.Sleep(rest)
		select {
		case <-o.wake:
		case <-ticker.C:
		case <-v.outdated:
		case <-o.ctx.Done():
		}
	}
}

func (o *linkOwner) end() {
	o.cancel()
	o.goroutines.Wait()
}

// openLink starts a stream of a gRPC method. receive and ended are called with the owner's lock, and ended
// exactly once, as the last.
func openLink[Request, Response any](o *linkOwner, v *view, broker uint32, method string,
	receive func(*Response), ended func(*Error)) *link[Request, Response] {
	ctx, cancel := context.WithCancel(o.ctx)
	l := &link[Request, Response]{broker: broker}
	l.cancel, l.unsent = cancel, make(chan proto.Message, unsentMax)
	l.notices, l.verdict = make(chan string, 1), make(signal, 1)
	locked := func(change func()) {
		o.mu.Lock()
		defer o.wake.raise()
		defer o.mu.Unlock()
		change()
	}
	l.opened = func() { locked(func() { l.isOpen = true }) }
	l.deliver = func(data []byte) error {
		response := new(Response)
		err := proto.Unmarshal(data, any(response).(proto.Message))
		if err == nil {
			locked(func() { receive(response) })
		}
		return err
	}
	o.goroutines.Go(func() {
		err := l.run(ctx, o.client, v, broker, method)
		o.client.noteResult(broker, err)
		locked(func() { ended(err) })
	})
	return l
}

// send queues a request; nil closes this side. A stream that has stopped taking requests is ended.
func (l *link[Request, Response]) send(request *Request) {
	var message proto.Message
	if request != nil {
		message = any(request).(proto.Message)
	}
	select {
	case l.unsent <- message:
	default:
		l.giveUp()
	}
}

// giveUp ends a stream that is silent. The next one stays on gRPC, since the direct connection may be why.
func (l *link[Request, Response]) giveUp() {
	l.isSilent.Store(true)
	l.cancel()
}

// isDue says whether an interval has passed since the last look for signs of life. It then ends a stream that
// has had none for too long. Looks are counted, not timed, so a process that stood still has missed only one.
func (l *link[Request, Response]) isDue(now time.Time, interval, patience time.Duration) bool {
	if now.Sub(l.lookedAt) < interval {
		return false
	}
	l.lookedAt = now
	if time.Duration(l.misses.Add(1))*interval > patience {
		l.giveUp()
	}
	return true
}

// expectAnswers watches a stream without pings while answers are due (rule N4).
func (l *link[Request, Response]) expectAnswers(now time.Time) {
	patience, canProbe := linkSilence, l.knowsSigns.Load()
	if canProbe && l.hasMoved.Load() {
		patience = probesMax * probeInterval
	}
	if l.isDue(now, probeInterval, patience) && canProbe {
		l.tell(noticeProbe)
	}
}

// pingIfDue returns the number of a ping to send, or 0. It ends a stream whose broker does not answer.
func (l *link[Request, Response]) pingIfDue(now time.Time) uint64 {
	patience := linkSilence
	if l.hasMoved.Load() {
		patience = directSilence
	}
	if !l.isDue(now, pingInterval, patience) {
		return 0
	}
	return uint64(now.UnixMilli())
}

// retrying spaces the attempts for one partition.
type retrying struct {
	failures int
	retryAt  time.Time
}

func (r *retrying) backOff() {
	r.retryAt = time.Now().Add(retryDelay(r.failures))
	r.failures++
}

// failureWarner warns of failures that have lasted for five seconds, once a minute. Fail-overs are quicker.
type failureWarner struct {
	log                   *slog.Logger
	what                  string
	since, latest, toldAt time.Time
}

func (t *failureWarner) note(err error) {
	now := time.Now()
	if now.Sub(t.latest) > linkSilence {
		t.since = now
	}
	if t.latest = now; now.Sub(t.since) > 5*time.Second && now.Sub(t.toldAt) > time.Minute {
		t.toldAt = now
		t.log.Warn("millpond: "+t.what+"; trying again", "error", err)
	}
}

func (t *failureWarner) clear() { t.latest = time.Time{} }

var errNoLeader = errors.New("a partition has no leader")
