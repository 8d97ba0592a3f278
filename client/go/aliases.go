package millpond

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

const (
	aliasSearchTimeout = time.Second      // short, because a call waits for the search
	aliasLifetime      = 30 * time.Second // after this, the advertised address is tried again
)

// chosenAddress is where calls to one broker go: its advertised address, or an alias. An alias is a
// bootstrap address that has responded as that broker (rule N3).
type chosenAddress struct {
	address, advertised string
	chosenAt            time.Time
	hasFailed           bool
}

func (a chosenAddress) isValid(advertised string) bool {
	hasExpired := a.address != advertised && time.Since(a.chosenAt) > aliasLifetime
	return a.advertised == advertised && !a.hasFailed && !hasExpired
}

// addressOf returns the address for a call to a broker of the view. The context must name that broker.
func (c *Client) addressOf(ctx context.Context, v *view, broker uint32) string {
	advertised, candidates := v.brokers[broker].Address, c.possibleAliases(v)
	if len(candidates) == 0 {
		return advertised
	}
	c.mu.Lock()
	chosen := c.addresses[broker]
	c.mu.Unlock()
	if chosen.isValid(advertised) {
		return chosen.address
	}
	fallback := advertised
	if chosen.advertised == advertised {
		fallback = chosen.address
	}
	address := cmp.Or(c.findAddress(ctx, broker, advertised, candidates), fallback)
	if ctx.Err() == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.addresses[broker] = chosenAddress{address: address, advertised: advertised, chosenAt: time.Now()}
	}
	return address
}

// noteResult makes the next call to a broker search for its address again, if this call did not reach it.
func (c *Client) noteResult(broker uint32, err error) {
	if err == nil || asError(err).Code != ErrClusterUnavailable {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if chosen, isKnown := c.addresses[broker]; isKnown {
		chosen.hasFailed = true
		c.addresses[broker] = chosen
	}
}

// possibleAliases returns the bootstrap addresses that no broker advertises.
func (c *Client) possibleAliases(v *view) []string {
	if len(c.bootstrap) == 1 && len(v.brokers) > 1 {
		return nil // a single address for several brokers is often a load balancer's
	}
	addresses := slices.Clone(c.bootstrap)
	for _, broker := range v.brokers {
		addresses = slices.DeleteFunc(addresses, func(each string) bool { return each == broker.Address })
	}
	return addresses
}

// findAddress returns the first address at which a broker responds, or "". The advertised one has a head
// start.
func (c *Client) findAddress(ctx context.Context, broker uint32, advertised string, aliases []string) string {
	ctx, cancel := context.WithTimeout(ctx, aliasSearchTimeout)
	defer cancel()
	found := make(chan string, 1+len(aliases))
	probe := func(address string, connection *grpc.ClientConn) {
		noTopics := &pb.DescribeRequest{Topics: []string{"."}}
		response, err := pb.NewMetadataServiceClient(connection).Describe(ctx, noTopics)
		if err == nil && response.ToldBy == broker {
			found <- address
			cancel()
		}
	}
	headStart, endHeadStart := context.WithTimeout(ctx, raceStep)
	var probes sync.WaitGroup
	probes.Go(func() {
		defer endHeadStart()
		// A shared connection would keep reconnecting to an address that never works.
		if connection, err := c.newConnection(advertised); err == nil {
			defer connection.Close()
			probe(advertised, connection)
		}
	})
	<-headStart.Done()
	for _, address := range aliases {
		if connection, err := c.dial(address); err == nil && ctx.Err() == nil {
			probes.Go(func() { probe(address, connection) })
		}
	}
	probes.Wait()
	close(found)
	return <-found
}
