package millpond

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
)

const (
	attemptTimeout  = 10 * time.Second
	messageBytesMax = 2 * bodyBytesMax
	targetScheme    = "passthrough:///"
	windowBytes     = 4 << 20
)

// Client is the connection to one cluster. All goroutines may share it.
type Client struct {
	bootstrap []string
	id        string
	log       *slog.Logger
	timeout   time.Duration

	signIn     func() (*credential, error) // makes the credential
	credential *credential
	encryption *encryption // nil: no TLS
	usesProxy  bool

	isDirect   *bool
	dialDirect func(ctx context.Context, network, address string) (net.Conn, error)

	ctx      context.Context
	cancel   context.CancelFunc
	watching sync.WaitGroup
	view     atomic.Pointer[view]
	close    func() error

	mu            sync.Mutex
	connections   map[string]*grpc.ClientConn
	addresses     map[uint32]chosenAddress // by broker
	owned         map[*func() error]stage
	closedUpTo    stage
	directAgainAt map[string]time.Time // by the address of a direct port
}

// An Option configures a [Client].
type Option func(*Client)

// WithToken signs in with a token of `millpond token create`. Without this option, [WithTokenFile] and
// [WithUser], the client takes the first that is set of $MILLPOND_TOKEN, $MILLPOND_TOKEN_FILE, and
// $MILLPOND_USER with $MILLPOND_PASSWORD.
func WithToken(token string) Option {
	return func(c *Client) { c.signIn = func() (*credential, error) { return tokenCredential(token) } }
}

// WithTokenFile signs in with the token in a file. When that is renewed, the client goes on with the new one.
func WithTokenFile(path string) Option {
	return func(c *Client) {
		c.signIn = func() (*credential, error) { return fileCredential("WithTokenFile", path) }
	}
}

// WithUser signs in with a name and a password of `millpond user create`.
func WithUser(name, password string) Option {
	return func(c *Client) { c.signIn = func() (*credential, error) { return userCredential(name, password) } }
}

// WithTLS encrypts all connections. It takes the place of $MILLPOND_TLS, $MILLPOND_CA, $MILLPOND_CERTIFICATE
// and $MILLPOND_KEY. A client that is to use TLS never connects without it.
//
// Without this option, $MILLPOND_TLS=1 turns TLS on and 0 turns it off. If it is unset, any of the other
// three turns TLS on. Each new connection reads their files again.
func WithTLS(config *tls.Config) Option {
	return func(c *Client) { c.encryption = &encryption{config: cmp.Or(config, &tls.Config{})} }
}

// WithProxyFromEnvironment connects through $HTTPS_PROXY, except to the hosts in $NO_PROXY. By default the
// client ignores those variables, which are usually meant for the way to the internet.
func WithProxyFromEnvironment() Option { return func(c *Client) { c.usesProxy = true } }

// WithClientID names the client in the brokers' logs and metrics.
func WithClientID(id string) Option { return func(c *Client) { c.id = id } }

// WithLogger takes the place of [slog.Default]. The client warns of what it waits for, and of failed
// handlers.
func WithLogger(log *slog.Logger) Option { return func(c *Client) { c.log = cmp.Or(log, c.log) } }

// WithTimeout limits calls whose context has no deadline, and closing. The default is 30 seconds.
func WithTimeout(timeout time.Duration) Option { return func(c *Client) { c.timeout = timeout } }

// WithDirect says whether busy streams move from gRPC to a faster connection to the same broker. They do by
// default, unless $MILLPOND_DIRECT is 0.
//
// A stream stays on gRPC, without delay, behind a proxy and where the direct port cannot be reached. If a
// direct connection breaks, or is silent for about four seconds (eight for consumers and workers), the client
// goes on over gRPC, and tries that port again after 30 seconds.
func WithDirect(isAllowed bool) Option { return func(c *Client) { c.isDirect = &isAllowed } }

// Connect finds a cluster at any of the addresses in bootstrap, "HOST:PORT,HOST:PORT". If that is empty, it
// takes $MILLPOND_BOOTSTRAP, or else localhost:7070. The context limits only this call.
//
// Addresses of different clusters give [ErrInvalidConfig], as does a variable with a value that the client
// cannot follow. An empty variable counts as unset. The port may be left out, and an IPv6 address needs
// brackets. The client stays with its first cluster: if that is replaced, call Connect again.
func Connect(ctx context.Context, bootstrap string, options ...Option) (*Client, error) {
	c := &Client{
		signIn:        credentialOfEnvironment,
		id:            "millpond-go",
		log:           slog.Default(),
		timeout:       30 * time.Second,
		dialDirect:    new(net.Dialer).DialContext,
		directAgainAt: map[string]time.Time{},
		connections:   map[string]*grpc.ClientConn{},
		addresses:     map[uint32]chosenAddress{},
		owned:         map[*func() error]stage{},
	}
	for _, option := range options {
		option(c)
	}
	if err := c.configure(bootstrap); err != nil {
		return nil, err
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.close = sync.OnceValue(c.shutDown)
	c.view.Store(&view{outdated: make(chan struct{})})
	var first *watch
	err := c.retry(ctx, "connecting", func(ctx context.Context, v *view) (err error) {
		first, err = c.findWatch(ctx, v)
		return err
	})
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	c.publish(first.view)
	c.credential.accepted(c.log)
	c.watching.Go(func() { c.keepWatching(first) })
	if c.view.Load().featureLevel < previousLevel {
		err = errorf(ErrUnsupportedFormat, "a broker is too old for this client; stop and upgrade all older brokers")
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// stage orders the closing: handlers may still consume and send.
type stage int

const (
	stageWorkers stage = iota + 1
	stageConsumers
	stageProducers
)

// own has Close call closer, unless disown is called first.
func (c *Client) own(at stage, closer func() error) (disown func(), err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if at <= c.closedUpTo {
		return nil, errorf(ErrClientClosed, "the client is closed")
	}
	c.owned[&closer] = at
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.owned, &closer)
	}, nil
}

// Close stops the client's workers, closes its consumers and producers, and then its connections. It returns
// their errors, and leaves no goroutine behind.
func (c *Client) Close() error { return c.close() }

func (c *Client) shutDown() (err error) {
	for at := stageWorkers; at <= stageProducers; at++ {
		c.mu.Lock()
		c.closedUpTo = at
		owned := maps.Clone(c.owned)
		c.mu.Unlock()
		maps.DeleteFunc(owned, func(_ *func() error, of stage) bool { return of != at })
		results := make(chan error)
		for closer := range owned {
			go func() { results <- (*closer)() }()
		}
		for range owned {
			err = errors.Join(err, <-results)
		}
	}
	c.cancel()
	c.watching.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, connection := range c.connections {
		err = errors.Join(err, connection.Close())
	}
	return err
}

func (c *Client) dial(address string) (*grpc.ClientConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return nil, errorf(ErrClientClosed, "the client is closed")
	}
	if connection := c.connections[address]; connection != nil {
		return connection, nil
	}
	connection, err := c.newConnection(address)
	if err == nil {
		c.connections[address] = connection
	}
	return connection, err
}

func (c *Client) newConnection(address string) (*grpc.ClientConn, error) {
	security := insecure.NewCredentials()
	if c.encryption != nil {
		host, _, _ := net.SplitHostPort(address)
		security = c.encryption.forGRPC(host)
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(security),
		grpc.WithUnaryInterceptor(convertErrors),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageBytesMax)),
		grpc.WithInitialWindowSize(windowBytes),
		grpc.WithInitialConnWindowSize(4 * windowBytes),
		grpc.WithKeepaliveParams(
			keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second},
		),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  50 * time.Millisecond,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   500 * time.Millisecond,
			},
			MinConnectTimeout: attemptTimeout,
		}),
	}
	if !c.usesProxy {
		options = append(options, grpc.WithNoProxy())
	}
	connection, err := grpc.NewClient(targetScheme+address, options...)
	if err != nil {
		return nil, errorf(ErrInvalidConfig, "cannot dial %q", address).because(err)
	}
	return connection, nil
}

func convertErrors(ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	var trailer metadata.MD
	if err := invoke(
		ctx,
		method,
		request,
		response,
		connection,
		append(options, grpc.Trailer(&trailer))...); err != nil {
		return errorOfCall(ctx, err, trailer)
	}
	return nil
}

// signed returns a context for a call, with the client's credentials and these further pairs.
func (c *Client) signed(ctx context.Context, pairs ...string) context.Context {
	pairs = append(pairs, "millpond-client-id", c.id)
	if header := c.credential.current(); header != "" {
		pairs = append(pairs, "authorization", header)
		ctx = context.WithValue(ctx, signatureKey{}, signature{c.credential, header})
	}
	return metadata.NewOutgoingContext(ctx, metadata.Pairs(pairs...))
}

// signature is the credential of a call, and the header that it had when the call began.
type signature struct {
	credential *credential
	header     string
}

type signatureKey struct{}

// hasOutdatedToken says whether the token was renewed since this context was signed, or is about to be.
func hasOutdatedToken(ctx context.Context) bool {
	shown, isSigned := ctx.Value(signatureKey{}).(signature)
	return isSigned &&
		(shown.credential.hasReplaced(shown.header) || shown.credential.awaitsRenewal(shown.header))
}

// limited gives a context the client's timeout, unless it has a deadline.
func (c *Client) limited(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, has := ctx.Deadline(); has {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, c.timeout)
}

// retry repeats an attempt until it succeeds, is refused for good, or time is up.
func (c *Client) retry(ctx context.Context, what string, attempt func(context.Context, *view) error) error {
	ctx, cancel := c.limited(ctx)
	defer cancel()
	var last error
	unknown := false
	for failures := 0; ctx.Err() == nil; failures++ {
		if c.ctx.Err() != nil {
			return errorf(ErrClientClosed, "the client is closed").withOutcome(unknown)
		}
		v := c.view.Load()
		once, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := attempt(once, v)
		cancel()
		if err == nil {
			return nil
		}
		e := asError(err)
		if unknown = unknown || e.unknown; !e.Retriable() {
			return e.withOutcome(unknown)
		}
		hasEnded := isOver(ctx)
		if hasEnded && e.isCutOff {
			break // the caller's context has ended the attempt, which says nothing about the broker
		}
		if last == nil || !hasEnded {
			last = e.withOutcome(false)
		}
		pause(ctx, v, failures)
	}
	return timedOut(ctx, what, last).withOutcome(unknown)
}

// isOver says whether a context has ended. gRPC may notice the deadline a moment before the context does.
func isOver(ctx context.Context) bool {
	if deadline, has := ctx.Deadline(); has && !time.Now().Before(deadline) {
		<-ctx.Done()
	}
	return ctx.Err() != nil
}

// timedOut is the error of a call whose context has ended. last is what it was waiting for, or nil.
func timedOut(ctx context.Context, what string, last error) *Error {
	return errorf(ErrOperationTimeout, "%s did not finish", what).because(errors.Join(ctx.Err(), last))
}

// retryDelay doubles up to half a second, with jitter. Workers must be back within five (rule Q2).
func retryDelay(failures int) time.Duration {
	delay := 16 * time.Millisecond << min(failures, 5)
	return delay/2 + rand.N(delay/2)
}

// pause waits before a retry, but not past a change of the metadata.
func pause(ctx context.Context, v *view, failures int) {
	select {
	case <-ctx.Done():
	case <-v.outdated:
	case <-time.After(retryDelay(failures)):
	}
}

// signal wakes a loop. Signals that come before it looks count as one.
type signal chan struct{}

func (s signal) raise() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// broadcast wakes all who wait for a change of some state. That state's lock guards it.
type broadcast struct{ changed chan struct{} }

// wait releases the lock until the next change, and returns false if the context ends first.
func (b *broadcast) wait(ctx context.Context, lock sync.Locker) bool {
	if b.changed == nil {
		b.changed = make(chan struct{})
	}
	changed := b.changed
	lock.Unlock()
	defer lock.Lock()
	select {
	case <-changed:
		return true
	case <-ctx.Done():
		return false
	}
}

func (b *broadcast) notify() {
	if b.changed != nil {
		close(b.changed)
		b.changed = nil
	}
}
