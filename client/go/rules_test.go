package millpond

// The rules that the SDK keeps too are tested in tests/integration/go/test_rules.py. These are Go's own parts
// of them.

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"millpond.invalid/millpond/internal/pb"
)

func TestAWorkerEndsWhenTooManyHandlersHang(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.log = slog.New(slog.DiscardHandler)
	const concurrency = 50
	s.send(numbers(2 * (concurrency + abandonedMax))...)
	released := make(chan struct{})
	defer close(released)
	err := s.Work(s.ctx, s.name, s.name, func(context.Context, *Message) error {
		<-released
		return nil
	}, TimeLimit(time.Millisecond), Concurrency(concurrency))
	s.is(err, ErrOperationTimeout)
	equal(t, strings.Contains(err.Error(), "too many handlers hang"), true)
	s.ok(s.ctx.Err())
}

func TestAWorkerThatWakesUpBeginsNothingUntilAPingIsAnswered(t *testing.T) {
	l := &workLink{pings: map[uint64]time.Time{1: time.Now().Add(-time.Minute), 2: time.Now().Add(time.Hour)}}
	p := &workPartition{link: l}
	l.partitions = map[uint64]*workPartition{1: p}
	for pong, verdict := range []pb.Verdict{pb.Verdict_VERDICT_RELEASE, pb.Verdict_VERDICT_ACK} {
		w := &worker{concurrency: 1, timeLimit: time.Hour, handling: t.Context(), links: []*workLink{l}}
		w.idle.L, w.wake = &w.mu, make(signal, 1)
		w.handler = func(context.Context, *Message) error { return nil }
		l.ready, p.outcomes = []*job{{partition: p}}, nil
		l.confirm(uint64(pong + 1))
		w.executors.Add(1)
		go w.handle()
		for !w.isStopped {
			<-w.wake
			w.mu.Lock()
			w.isStopped = len(p.outcomes) > 0
			w.idle.Broadcast()
			w.mu.Unlock()
		}
		w.executors.Wait()
		equal(t, p.outcomes[0].verdict, verdict)
	}
}

func TestMessagesThatArriveLateWaitForARecentPong(t *testing.T) {
	now := time.Now()
	l := &workLink{pings: map[uint64]time.Time{1: now.Add(-time.Minute), 2: now}}
	l.partitions = map[uint64]*workPartition{1: {confirmedAt: now}}
	leased := &pb.WorkResponse{Leased: []*pb.LeasedMessages{{Handle: 1}}}
	equal(t, len(l.due(leased, now)), 1)
	l.partitions[1].confirmedAt = l.pings[1]
	equal(t, len(l.due(leased, now)), 0)
	equal(t, len(l.due(&pb.WorkResponse{Pong: 1}, now)), 0)
	equal(t, len(l.due(&pb.WorkResponse{Pong: 2}, now)), 3)
}

func TestAHandlerThatReturnsAfterItWasGivenUpSettlesNothing(t *testing.T) {
	began, released := make(chan struct{}), make(chan struct{})
	p := &workPartition{confirmedAt: time.Now().Add(time.Hour)}
	w := &worker{concurrency: 1, timeLimit: time.Hour, handling: t.Context(), suspects: []*job{{partition: p}}}
	w.client, w.idle.L = &Client{log: slog.New(slog.DiscardHandler)}, &w.mu
	w.handler = func(context.Context, *Message) error {
		close(began)
		<-released
		return nil
	}
	w.executors.Add(1)
	returned := make(chan struct{})
	go func() {
		defer close(returned)
		w.handle()
	}()
	<-began

	w.mu.Lock()
	w.abandonOverdue(time.Now().Add(time.Hour)) // it has a moment to notice its context
	equal(t, len(p.outcomes), 0)
	w.abandonOverdue(time.Now().Add(2 * time.Hour))
	w.isStopped = true
	w.mu.Unlock()
	w.executors.Wait() // a stop does not wait for it
	close(released)
	<-returned
	equal(t, w.abandoned, 0)
	equal(t, len(p.outcomes), 1)
	equal(t, p.outcomes[0].verdict, pb.Verdict_VERDICT_NACK)
	equal(t, p.outcomes[0].reason, "the handler took longer than its time limit of 1h0m0s")
}

// unconnected is a producer whose loop does not run, for a topic with a partition on each of two brokers.
type unconnected struct {
	*Producer
	t *testing.T
	v *view
}

func newUnconnected(t *testing.T) unconnected {
	topic := &pb.Topic{Name: "t", TopicId: []byte("t"), Partitions: []*pb.Partition{{Leader: 1}, {Leader: 2}}}
	v := (&view{}).updated(&pb.MetadataUpdate{Changed: &pb.ClusterMetadata{Topics: []*pb.Topic{topic}}})
	p := &Producer{
		bufferBytes: 1 << 20, deliveryTimeout: time.Hour, topics: map[string]*outTopic{},
		busy: map[*outPartition]bool{}, avoided: map[uint32]avoidance{},
	}
	p.client = &Client{ctx: t.Context(), timeout: time.Hour}
	p.client.view.Store(v)
	p.outTopic(v, topic).turn = 1 // the first record goes to partition 0
	return unconnected{p, t, v}
}

func (u unconnected) add(key []byte, s sending) Delivery {
	return must(u.put(u.t.Context(), &Record{Topic: "t", Key: key, Value: []byte("v")}, s, true))
}

func (u unconnected) avoidFirst(now time.Time) {
	u.links = map[uint32]*produceLink{1: {link: new(link[pb.ProduceRequest, pb.ProduceResponse])}}
	u.reconnectedAt = now
	u.judgeBrokers(u.v, now)
}

func (d Delivery) partition() uint32 { return d.batch.partition.id.number }

func TestUnsentRecordsLeaveAnAvoidedBrokerAtOnceOnlyIfThatKeepsTheOrder(t *testing.T) {
	now := time.Now()
	u := newUnconnected(t)
	first := u.add(nil, sending{})
	equal(t, first.partition(), 0)
	u.avoidFirst(now)
	u.divert(u.v, now)
	equal(t, first.partition(), 1)

	u = newUnconnected(t)
	first = u.add(nil, sending{})
	u.avoidFirst(now)
	equal(t, u.add(nil, sending{}).partition(), 1)
	u.divert(u.v, now)
	equal(t, first.partition(), 0)
	u.divert(u.v, now.Add(orderPatience))
	equal(t, first.partition(), 1)
}

func TestJobsLeaveAnAvoidedBrokerAndRecordsWithAKeyOrAnAttemptStay(t *testing.T) {
	now, key := time.Now(), []byte("a")
	for newUnconnected(t).add(key, sending{}).partition() != 0 {
		key[0]++
	}
	for name, each := range map[string]struct {
		key     []byte
		sending sending
		attempt uint64
		goesTo  uint32
	}{
		"a job":              {key: key, sending: sending{isJob: true}, goesTo: 1},
		"a key":              {key: key},
		"a chosen partition": {sending: sending{partition: new(0)}},
		"an attempt":         {attempt: 1},
	} {
		t.Run(name, func(t *testing.T) {
			u := newUnconnected(t)
			delivery := u.add(each.key, each.sending)
			delivery.batch.attempt = each.attempt
			u.avoidFirst(now)
			u.divert(u.v, now.Add(orderPatience))
			equal(t, delivery.partition(), each.goesTo)
		})
	}
}

func TestAWaitForADeliveryOrForRoomNamesTheBrokerThatHoldsItUp(t *testing.T) {
	u := newUnconnected(t)
	delivery := u.add(nil, sending{partition: new(0)})
	u.avoidFirst(time.Now())
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	failures := []error{errOf(delivery.Wait(ended)), u.Flush(ended)}
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, err := range append(failures, u.awaitRoom(ended, u.bufferBytes)) {
		equal(t, errors.Is(err, context.Canceled), true)
		equal(t, strings.HasSuffix(err.Error(), "broker 1 gives no connection"), true)
	}
}

func TestANewConnectionTakesRenewedFilesUnlessTheyAreHalfWritten(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	path := filepath.Join(t.TempDir(), "ca.crt")
	s.python("from pathlib import Path", "from millpond._local.certificates import Authority",
		"Authority(Path('"+filepath.Dir(path)+"'))")
	e := &encryption{ca: path}
	e.config = must(e.load())
	s.ok(os.WriteFile(path, must(os.ReadFile(s.encryption.ca)), 0o600))
	trusted := s.encryption.forHost("").RootCAs
	equal(t, e.config.RootCAs.Equal(trusted), false)
	equal(t, e.forHost("").RootCAs.Equal(trusted), true)
	s.ok(os.WriteFile(path, []byte("-----BEGIN"), 0o600))
	equal(t, e.forHost("").RootCAs.Equal(trusted), true)
}

func TestOptionsTakeThePlaceOfTheEnvironmentsCredential(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	file := filepath.Join(t.TempDir(), "token")
	token := s.python("client.admin.create_user(topic, 'a long password')",
		"print(client.admin.create_token(topic))")
	s.ok(os.WriteFile(file, []byte(token), 0o600))
	for _, option := range []Option{WithTokenFile(file), WithUser(s.name, "a long password")} {
		client := must(Connect(s.ctx, "", option))
		s.is(client.DeleteTopic(s.ctx, s.name), ErrForbidden)
		s.ok(client.Close())
	}
	s.is(errOf(Connect(s.ctx, "", WithTokenFile(file+".missing"))), ErrInvalidConfig)
}

func TestABatchInDoubtBehindAGapReportsALossOnlyIfThereWasOne(t *testing.T) {
	for gap, want := range map[Code]Code{
		ErrDeliveryTimeout:    ErrDeliveryTimeout,
		ErrRecordTooLarge:     ErrBrokerNotReady,
		ErrOutOfOrderSequence: ErrOutOfOrderSequence,
	} {
		t.Run(gap.Error(), func(t *testing.T) {
			u := newUnconnected(t)
			var batches []*outBatch
			for range 3 {
				b := u.add(nil, sending{partition: new(0)}).batch
				b.partition.number(b, NoCompression)
				batches = append(batches, b)
			}
			first, inDoubt, unwritten := batches[0], batches[1], batches[2]
			inDoubt.unknown = true
			if gap == ErrDeliveryTimeout {
				first.deadline = time.Time{}
				u.expire(first.partition, u.v, time.Now())
			} else {
				u.answered(first, &pb.ProduceResult{Error: &pb.ErrorDetail{Code: pb.ErrorCode(gap)}})
			}
			u.closeGap(first.partition)
			equal(t, inDoubt.err.Code, want)
			equal(t, inDoubt.err.Retriable(), gap != ErrOutOfOrderSequence)
			equal(t, errors.Is(inDoubt.err, ErrOutcomeUnknown), true)
			equal(t, unwritten.isDone, false)
		})
	}
}

func TestASlowPartitionDoesNotKeepItsTurnWhileItsBatchWaits(t *testing.T) {
	for slow, want := range map[time.Duration][]uint32{
		time.Millisecond: {0, 0, 0},
		time.Second:      {0, 1, 1},
	} {
		u := newUnconnected(t)
		partitions := u.topics["t"].partitions
		partitions[0].responseTime, partitions[1].responseTime = slow, time.Millisecond
		for _, partition := range want {
			equal(t, u.add(nil, sending{}).partition(), partition)
		}
	}
}
