package millpond

import (
	"context"
	"errors"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"millpond.invalid/millpond/internal/pb"
)

const enough = 64 // messages; a broker offers the move after 16

// tap is a direct connection that can drop what the broker says.
type tap struct {
	net.Conn
	isDeaf   atomic.Bool
	received atomic.Int64
	sawPlain atomic.Bool
}

func (t *tap) Read(data []byte) (int, error) {
	for {
		if count, err := t.Conn.Read(data); err != nil || !t.isDeaf.Load() {
			t.received.Add(int64(count))
			return count, err
		}
	}
}

func (t *tap) Write(data []byte) (int, error) {
	if strings.Contains(string(data), "secret") {
		t.sawPlain.Store(true)
	}
	return t.Conn.Write(data)
}

// tapped returns the direct connections of the scene's client, as they are made.
func (s *scene) tapped() chan *tap {
	taps := make(chan *tap, 100)
	s.dialDirect = func(ctx context.Context, network, address string) (net.Conn, error) {
		socket, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		made := &tap{Conn: socket}
		taps <- made
		return made, nil
	}
	return taps
}

func (s *scene) produceLink() *produceLink {
	s.producer.mu.Lock()
	defer s.producer.mu.Unlock()
	for _, l := range s.producer.links {
		return l
	}
	return nil
}

// movedLink returns the producer's stream if that is on a direct connection.
func (s *scene) movedLink() *produceLink {
	if l := s.produceLink(); l != nil && l.hasMoved.Load() {
		return l
	}
	return nil
}

// sendUntilMoved returns how many records that took.
func (s *scene) sendUntilMoved() (count int64) {
	for ; s.movedLink() == nil; count++ {
		s.send("secret")
	}
	return count
}

// The previous release takes this test too.
func TestRecordsOfAnySizeKeepTheirOrderWhileAllStreamsMove(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	taps, consumer, handled := s.tapped(), s.consumer(), make(chan string, 1)
	stop := s.work(func(_ context.Context, m *Message) error {
		handled <- string(m.Value)
		return nil
	})
	var moved []*tap
	isBusy := func() bool { // those of the consumer and the worker have carried records
		for len(taps) > 0 {
			moved = append(moved, <-taps)
		}
		return len(slices.DeleteFunc(slices.Clone(moved), func(it *tap) bool {
			return it.received.Load() < 100_000
		})) == 2
	}
	for n := 0; n < enough/4 || !(isBusy() && s.movedLink() != nil); n++ {
		values := []string{"secret", strings.Repeat("x", n%3*40_000), "last"}
		s.send(values...)
		equal(t, slices.Equal(s.read(consumer, 3), values), true)
		for i := range values {
			equal(t, next(s, handled) == values[i], true)
		}
	}
	s.ok(stop())
	equal(t, s.movedLink().knowsSigns.Load(), true)
	s.send("secret")
	equal(t, slices.ContainsFunc(moved, func(it *tap) bool { return it.sawPlain.Load() }), s.encryption == nil)
}

func TestADirectConnectionThatBreaksLosesAndDoublesNothing(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	other := must(Connect(s.ctx, "", WithDirect(false)))
	defer other.Close()
	taps, consumer := s.tapped(), must(other.NewConsumer(s.ctx, []string{s.name}))
	var offset int64
	for range 3 {
		count := s.sendUntilMoved()
		socket := next(s, taps)
		socket.isDeaf.Store(true)
		written := must(s.producer.Enqueue(s.ctx, s.record("written")))
		equal(t, s.read(consumer, int(count)+1)[count], "written")
		socket.Close()
		s.send("later")
		equal(t, must(written.Wait(s.ctx)).Offset, offset+count)
		equal(t, s.read(consumer, 1), []string{"later"})
		offset += count + 2
		s.mu.Lock()
		equal(t, len(s.directAgainAt), 1)
		clear(s.directAgainAt)
		s.mu.Unlock()
	}
}

func TestASilentDirectConnectionIsLeftForGRPC(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	taps := s.tapped()
	count := s.sendUntilMoved()
	l, consumer := s.movedLink(), s.consumer(FromEnd())
	hasMoved := func() bool {
		consumer.mu.Lock()
		defer consumer.mu.Unlock()
		return slices.ContainsFunc(slices.Collect(maps.Values(consumer.links)), func(l *fetchLink) bool {
			return l.hasMoved.Load()
		})
	}
	for ; !hasMoved(); count++ {
		s.send("early")
		s.read(consumer, 1)
	}
	next(s, taps).isDeaf.Store(true)
	next(s, taps).isDeaf.Store(true)
	equal(t, must(s.producer.Send(s.ctx, s.record("late"))).Offset, count)
	equal(t, l.misses.Load() > probesMax, true)
	equal(t, s.read(consumer, 1), []string{"late"})
	for range enough / 4 {
		s.send("more")
	}
	equal(t, len(taps), 0)
}

// A broker that waits for its disk says nothing else either.
func TestABrokerThatAnswersProbesKeepsItsStream(t *testing.T) {
	for name, isDirect := range map[string]bool{"direct": true, "gRPC": false} {
		t.Run(name, func(t *testing.T) {
			s := newScene(t, Topic{Partitions: 1})
			*s.isDirect = isDirect
			if s.send("a"); isDirect {
				s.sendUntilMoved()
			}
			l, ticks := s.produceLink(), time.Tick(time.Millisecond)
			for passed := probeInterval; passed < 2*linkSilence; passed += probeInterval {
				s.producer.mu.Lock()
				l.expectAnswers(time.Now().Add(passed))
				s.producer.mu.Unlock()
				for l.misses.Load() > 0 {
					next(s, ticks)
				}
				equal(t, l.isSilent.Load(), false)
			}
		})
	}
}

func TestAProcessThatStoodStillKeepsItsStreamsUntilTheyAreSilent(t *testing.T) {
	type anyLink = link[pb.FetchRequest, pb.FetchResponse]
	ping := func(l *anyLink, now time.Time) { l.pingIfDue(now) }
	for _, each := range []struct {
		look                 func(*anyLink, time.Time)
		hasMoved, knowsSigns bool
		survived             int
	}{
		{(*anyLink).expectAnswers, true, true, 6}, {(*anyLink).expectAnswers, true, false, 40},
		{(*anyLink).expectAnswers, false, true, 40}, {ping, true, true, 4}, {ping, false, true, 10},
	} {
		l, now := &anyLink{stream: stream{cancel: func() {}}}, time.Now()
		l.hasMoved.Store(each.hasMoved)
		l.knowsSigns.Store(each.knowsSigns)
		for n := range each.survived + 1 {
			each.look(l, now.Add(time.Duration(n)*time.Hour))
			equal(t, l.isSilent.Load(), n == each.survived)
		}
	}
}

func TestAStreamDoesNotWaitForAPortThatRefusesDropsOrIsSilent(t *testing.T) {
	for name, dial := range map[string]func(context.Context) (net.Conn, error){
		"refuses": func(context.Context) (net.Conn, error) { return nil, errors.New("refused") },
		"drops": func(ctx context.Context) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		},
		"is silent": func(context.Context) (net.Conn, error) {
			near, _ := net.Pipe()
			return near, nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newScene(t, Topic{Partitions: 1})
			var dials atomic.Int32
			s.dialDirect = func(ctx context.Context, _, _ string) (net.Conn, error) {
				dials.Add(1)
				return dial(ctx)
			}
			for sent, after := int64(0), 0; after < 5; sent++ {
				equal(t, must(s.producer.Send(s.ctx, s.record("a"))).Offset, sent)
				after += int(dials.Load())
			}
			s.mu.Lock()
			defer s.mu.Unlock()
			equal(t, len(s.directAgainAt) == 0 || name == "refuses", true) // the attempt is still under way
			equal(t, dials.Load(), int32(1))
		})
	}
}

func TestAStreamThroughAProxyStaysThere(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	taps, v := s.tapped(), *s.view.Load()
	broker := v.leader(idOf(v.topics[s.name], 0))
	listener, address := must(net.Listen("tcp", "127.0.0.1:0")), v.brokers[broker].Address
	defer listener.Close()
	go func() {
		near, far := must(listener.Accept()), must(net.Dial("tcp", address))
		var copies sync.WaitGroup
		for _, ends := range [][2]net.Conn{{near, far}, {far, near}} {
			copies.Go(func() {
				io.Copy(ends[0], ends[1])
				ends[0].Close()
			})
		}
		copies.Wait()
	}()
	proxy := listener.Addr().String()
	v.brokers = map[uint32]*pb.Broker{broker: {Address: proxy}}
	s.Client.mu.Lock()
	s.addresses[broker] = chosenAddress{address: proxy, advertised: proxy} // a probe would use up the proxy
	s.Client.mu.Unlock()
	pongs := make(chan uint64, 1)
	l := openLink[pb.FetchRequest](&s.producer.linkOwner, &v, broker, pb.FetchService_Fetch_FullMethodName,
		func(response *pb.FetchResponse) { pongs <- response.Pong }, func(*Error) {})
	for n := uint64(1); n <= enough; n++ {
		l.send(&pb.FetchRequest{Ping: n})
		equal(t, next(s, pongs), n)
	}
	equal(t, len(taps), 0)
}

func TestARevokedTokenEndsAStreamThatHasMoved(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	token := s.python(`client.admin.add_rule(topic, "write", "topic:" + topic)`,
		`print(client.admin.create_token(topic))`)
	client := must(Connect(s.ctx, "", WithToken(token), WithLogger(s.log)))
	defer client.Close()
	s.producer = must(client.NewProducer())
	s.sendUntilMoved()
	s.python(`client.admin.revoke_token("` + token + `")`)
	var err error
	for err == nil {
		_, err = s.producer.Send(s.ctx, s.record("a"))
	}
	s.is(err, ErrUnauthenticated)
}

func TestNoDirectConnectionIsAskedForAgainstTheEnvironment(t *testing.T) {
	wish := func(direct, proxy string) (string, error) {
		t.Setenv("MILLPOND_DIRECT", direct)
		t.Setenv("HTTPS_PROXY", proxy)
		c := &Client{timeout: time.Second, signIn: credentialOfEnvironment, usesProxy: true}
		if err := c.configure("broker.invalid:7070"); err != nil {
			return "", err
		}
		return c.wish("broker.invalid:7070"), nil
	}
	for _, name := range []string{"MILLPOND_CA", "https_proxy", "NO_PROXY", "no_proxy"} {
		t.Setenv(name, "")
	}
	equal(t, must(wish("", "")), "7070")
	equal(t, must(wish("0", "")), "")
	equal(t, must(wish("1", "http://proxy.invalid:3128")), "")
	equal(t, errors.Is(errOf(wish("maybe", "")), ErrInvalidConfig), true)
}

// scriptedCall has these responses, and then ends.
type scriptedCall struct {
	grpc.ClientStream
	responses []string
	sent      []int // the sizes of the messages
}

func (c *scriptedCall) SendMsg(message any) error {
	c.sent = append(c.sent, len(message.([]byte)))
	return nil
}

func (c *scriptedCall) Trailer() metadata.MD { return nil }

func (c *scriptedCall) RecvMsg(into any) error {
	if len(c.responses) == 0 {
		return io.EOF
	}
	*into.(*[]byte), c.responses = []byte(c.responses[0]), c.responses[1:]
	return nil
}

func TestPiecesAreJoinedAndUnknownNoticesSkipped(t *testing.T) {
	var got []string
	ctx, cancel := context.WithCancel(t.Context())
	s := &stream{cancel: cancel, opened: func() {}}
	s.deliver = func(response []byte) error {
		got = append(got, string(response))
		return nil
	}
	s.exchange(ctx, &scriptedCall{responses: []string{
		"\x00parta", "\x00partb", "\x00lastc", "\x00new", "\x00offer", "d", "\x00parte", "\x00lastf",
	}}, nil, "")
	equal(t, got, []string{"abc", "d", "ef"})
}

func TestALargeRequestGoesInPiecesUntilTheLinkIsFast(t *testing.T) {
	s, call, request := new(stream), new(scriptedCall), make([]byte, pieceBytes+1)
	equal(t, s.writePieces(call, request), nil)
	s.knowsSigns.Store(true)
	equal(t, s.writePieces(call, request), nil)
	synctest.Test(t, func(t *testing.T) { // the verdict cannot expire meanwhile
		s.noteFast()
		equal(t, s.writePieces(call, request), nil)
	})
	equal(t, call.sent, []int{len(request), 5 + pieceBytes, 5 + 1, len(request)})
	for gap, want := range map[time.Duration]bool{7 * time.Millisecond: true, 8 * time.Millisecond: false} {
		sample, now, isFast := linkSample{}, time.Now(), false
		for n := range 100 {
			isFast = isFast || sample.isFast(now.Add(time.Duration(n)*gap))
		}
		equal(t, isFast, want)
	}
}

func TestALinkMustProveAgainThatItIsFastAfterASecondWithoutALargeRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // the sleeps move a simulated clock
		s := &stream{opened: func() {}}
		s.knowsSigns.Store(true)
		hearFast := func() {
			ctx, cancel := context.WithCancel(t.Context())
			s.cancel = cancel
			s.exchange(ctx, &scriptedCall{responses: []string{noticeFast}}, nil, "")
		}
		messagesAfter := func(pause time.Duration, requestBytes int) int {
			time.Sleep(pause)
			call := new(scriptedCall)
			equal(t, s.writePieces(call, make([]byte, requestBytes)), nil)
			return len(call.sent)
		}
		const pause, small, large = 900 * time.Millisecond, pieceBytes, pieceBytes + 1
		hearFast()
		equal(t, messagesAfter(pause, large), 1)
		equal(t, messagesAfter(pause, large), 1) // each large request renews the second
		equal(t, messagesAfter(pause, small), 1) // a small one does not
		equal(t, messagesAfter(pause, large), 2)
		equal(t, messagesAfter(0, large), 2) // nor does one in pieces
		hearFast()
		equal(t, messagesAfter(0, large), 1)
	})
}

// On a slow link, a whole message would look like silence.
func TestNoStreamBeginsWithAWholeLargeMessage(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	v, value := s.view.Load(), strings.Repeat("x", 10*pieceBytes)
	address, security := v.brokers[v.leader(idOf(v.topics[s.name], 0))].Address, insecure.NewCredentials()
	if s.encryption != nil {
		security = s.encryption.forGRPC("")
	}
	narrow := must(grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(security),
		grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(2*pieceBytes)),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(2*pieceBytes))))
	s.mu.Lock()
	*s.isDirect, s.connections["replaced"], s.connections[address] = false, s.connections[address], narrow
	maps.DeleteFunc(s.connections, func(_ string, it *grpc.ClientConn) bool { return it == nil })
	s.mu.Unlock()
	s.send(value)
	equal(t, s.read(s.consumer(), 1)[0] == value, true)
	handled := make(chan bool, 1)
	stop := s.work(func(_ context.Context, m *Message) error {
		handled <- string(m.Value) == value
		return nil
	})
	equal(t, next(s, handled), true)
	s.ok(stop())
}

func TestAWrongReceiptAndAnOverlongFrameAreRefused(t *testing.T) {
	answering := func(answer []byte) net.Conn {
		near, far := net.Pipe()
		t.Cleanup(func() { far.Close() })
		go io.Copy(io.Discard, far)
		go far.Write(answer)
		return near
	}
	m, receipt := &move{offer: make([]byte, offerBytes)}, append([]byte{0, 0, 0, 16}, make([]byte, 16)...)
	equal(t, errOf(m.greet(answering(slices.Clone(receipt)), "", nil)), nil)
	receipt[19] = 1
	equal(t, errOf(m.greet(answering(receipt), "", nil)) != nil, true)
	equal(t, new(stream).readFrames(answering(big.AppendUint32(nil, messageBytesMax+1))), errTooLong)
}
