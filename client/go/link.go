package millpond

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"
)

const (
	tick         = 50 * time.Millisecond // how often loops look at their deadlines
	pingInterval = 2 * time.Second
	linkSilence  = 20 * time.Second // twice the time for which a slow follower can hold up a write (rule 9)
	unsentMax    = 1024
)

// link is a stream to one broker whose owner never blocks on it. The owner's lock guards its fields.
type link[Request, Response any] struct {
	broker   uint32
	cancel   context.CancelFunc
	unsent   chan *Request
	isOpen   bool
	heardAt  time.Time
	pingedAt time.Time
}

// linkOwner is what the links of a producer, consumer or worker share.
type linkOwner struct {
	client     *Client
	mu         sync.Mutex
	wake       signal
	ctx        context.Context
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
	trouble    troubles
}

func (o *linkOwner) init(c *Client, trouble string) {
	o.client, o.wake, o.trouble = c, make(signal, 1), troubles{log: c.log, what: trouble}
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
	l := &link[Request, Response]{
		broker: broker, cancel: cancel, unsent: make(chan *Request, unsentMax), heardAt: time.Now(),
	}
	locked := func(change func()) {
		o.mu.Lock()
		defer o.wake.raise()
		defer o.mu.Unlock()
		change()
	}
	run := func() *Error {
		defer cancel()
		ctx, connection, err := o.client.reach(ctx, v, broker)
		if err != nil {
			return asError(err)
		}
		stream, err := connection.NewStream(
			ctx,
			&grpc.StreamDesc{ServerStreams: true, ClientStreams: true},
			method,
		)
		if err != nil {
			return errorOfCall(err, nil)
		}
		o.goroutines.Go(func() { l.write(ctx, stream) })
		locked(func() { l.isOpen = true })
		for {
			response := new(Response)
			if err := stream.RecvMsg(response); err != nil {
				return errorOfCall(err, stream.Trailer())
			}
			locked(func() {
				l.heardAt = time.Now()
				receive(response)
			})
		}
	}
	o.goroutines.Go(func() {
		err := run()
		locked(func() {
			ended(err)
		})
	})
	return l
}

func (l *link[Request, Response]) write(ctx context.Context, stream grpc.ClientStream) {
	for {
		select {
		case <-ctx.Done():
			return
		case request := <-l.unsent:
			if request == nil {
				_ = stream.CloseSend() // it never fails
				return
			}
			if stream.SendMsg(request) != nil {
				return // the reader gets the reason
			}
		}
	}
}

// send queues a request; nil closes this side. A stream that has stopped taking requests is ended.
func (l *link[Request, Response]) send(request *Request) {
	select {
	case l.unsent <- request:
	default:
		l.cancel()
	}
}

// pingIfDue returns the number of a ping to send, or 0. It ends a stream whose broker does not answer.
func (l *link[Request, Response]) pingIfDue(now time.Time) uint64 {
	if now.Sub(l.pingedAt) < pingInterval {
		return 0
	}
	if now.Sub(l.pingedAt) > 2*pingInterval { // this process stood still, or the stream is new
		l.heardAt = now
	} else if now.Sub(l.heardAt) > linkSilence {
		l.cancel()
	}
	l.pingedAt = now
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

// troubles warns of failures that have lasted for five seconds, once a minute. Fail-overs are quicker.
type troubles struct {
	log                   *slog.Logger
	what                  string
	since, latest, toldAt time.Time
}

func (t *troubles) note(err error) {
	now := time.Now()
	if now.Sub(t.latest) > linkSilence {
		t.since = now
	}
	if t.latest = now; now.Sub(t.since) > 5*time.Second && now.Sub(t.toldAt) > time.Minute {
		t.toldAt = now
		t.log.Warn("millpond: "+t.what+"; trying again", "error", err)
	}
}

func (t *troubles) clear() { t.latest = time.Time{} }

var errNoLeader = errors.New("a partition has no leader")
