package millpond

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

const (
	watchSilence = 3500 * time.Millisecond // brokers send something every second
	raceStep     = 200 * time.Millisecond  // the head start of each address (rule N2)
)

// watch is a stream of metadata from one broker.
type watch struct {
	stream grpc.ServerStreamingClient[pb.MetadataUpdate]
	cancel context.CancelFunc
	view   *view
	from   string // the broker's address
}

// openWatch returns once the broker has sent its metadata. The stream outlives the context.
func (c *Client) openWatch(ctx context.Context, address string, known *view) (*watch, error) {
	connection, err := c.dial(address)
	if err != nil {
		return nil, err
	}
	lasting, cancel := context.WithCancel(c.ctx)
	stop := context.AfterFunc(ctx, cancel)
	w := &watch{cancel: cancel, view: &view{}, from: address}
	lasting = c.signed(lasting)
	w.stream, err = pb.NewMetadataServiceClient(connection).Watch(lasting, &pb.WatchRequest{})
	if err != nil {
		err = c.explainUnreached(ctx, address, errorOfCall(lasting, err, nil))
	} else if err = w.receive(); err == nil && known.clusterID != "" &&
		w.view.clusterID != known.clusterID {
		err = errorf(ErrClusterUnavailable, "it belongs to another cluster")
	} else if err == nil &&
		w.view.version < known.version {
		err = errorf(ErrClusterUnavailable, "its metadata are outdated")
	}
	if !stop() && err == nil {
		err = errorf(ErrClusterUnavailable, "it answered too late")
	}
	if err != nil {
		cancel()
		e := asError(err)
		return nil, errorf(e.Code, "%s: %s", address, e.Message)
	}
	return w, nil
}

func (w *watch) receive() error {
	update, err := w.stream.Recv()
	if err != nil {
		return errorOfCall(w.stream.Context(), err, w.stream.Trailer())
	}
	if update.Changed != nil {
		w.view = w.view.updated(update)
	}
	return nil
}

// findWatch races all known addresses, and returns the first watch of this client's cluster. A new client
// asks all at once, and gives the others a moment to disagree (rule N2).
func (c *Client) findWatch(ctx context.Context, known *view) (found *watch, err error) {
	addresses := slices.Clone(c.bootstrap)
	for _, broker := range known.brokers {
		if !slices.Contains(addresses, broker.Address) {
			addresses = append(addresses, broker.Address)
		}
	}
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		watch *watch
		err   error
	}
	results, isNew := make(chan result), known.clusterID == ""
	var conflict error
	for running := 0; running > 0 || len(addresses) > 0; {
		if len(addresses) > 0 {
			go func(address string) {
				w, err := c.openWatch(ctx, address, known)
				results <- result{w, err}
			}(addresses[0])
			addresses, running = addresses[1:], running+1
		}
		if isNew && len(addresses) > 0 {
			continue
		}
		select {
		case <-time.After(raceStep):
		case r := <-results:
			running--
			switch {
			case r.err != nil && asError(r.err).Retriable():
				err = errors.Join(err, r.err)
			case r.err != nil:
				err = errors.Join(r.err, err) // the first error decides whether to retry
			case found != nil:
				if r.watch.cancel(); r.watch.view.clusterID != found.view.clusterID {
					conflict = errorf(ErrInvalidConfig,
						"the bootstrap addresses %s and %s are of different clusters", found.from, r.watch.from)
				}
			case isNew:
				found = r.watch
				defer time.AfterFunc(raceStep, cancel).Stop()
			default:
				found, addresses = r.watch, nil
				cancel()
			}
		}
	}
	if conflict != nil {
		found.cancel()
		return nil, conflict
	}
	if found != nil {
		return found, nil
	}
	return nil, err
}

func (c *Client) publish(v *view) {
	if old := c.view.Load(); v != old {
		c.view.Store(v)
		close(old.outdated)
	}
}

// keepWatching follows the metadata until the client is closed.
func (c *Client) keepWatching(w *watch) {
	warner := failureWarner{log: c.log, what: "no broker tells its metadata"}
	for failures := 0; c.ctx.Err() == nil; failures++ {
		if w != nil {
			warner.clear()
			failures = 0
			silence := time.AfterFunc(watchSilence, w.cancel)
			for c.publish(w.view); w.receive() == nil; c.publish(w.view) {
				silence.Reset(watchSilence)
			}
			silence.Stop()
			w.cancel()
		}
		pause(c.ctx, c.view.Load(), failures)
		ctx, cancel := context.WithTimeout(c.ctx, attemptTimeout)
		var err error
		if w, err = c.findWatch(ctx, c.view.Load()); err != nil && c.ctx.Err() == nil {
			warner.note(err)
		}
		cancel()
	}
}

// awaitVersion waits until the client's metadata include a change.
func (c *Client) awaitVersion(ctx context.Context, version int64) error {
	return c.retry(ctx, "waiting for metadata", func(_ context.Context, v *view) error {
		if v.version < version {
			return errorf(ErrClusterUnavailable, "the watched broker is behind")
		}
		return nil
	})
}
