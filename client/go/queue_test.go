package millpond

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"millpond.invalid/millpond/internal/pb"
)

func TestFailuresAreRetriedBecomeDeadLettersAndReturnAfterARedrive(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.ok(errOf(s.producer.Send(s.ctx, s.record("fails"), AtPriority(High))))
	s.send("rejected")
	seen := make(chan string, 10)
	stop := s.work(func(_ context.Context, m *Message) error {
		id := strings.TrimPrefix(m.ID(), s.name)
		seen <- fmt.Sprint(id, " ", m.Priority, " ", m.Attempt, m.IsLast, m.IsRedriven)
		switch {
		case m.IsRedriven:
			return nil
		case string(m.Value) == "rejected":
			return fmt.Errorf("wrapped: %w", Reject(errors.New("bad \xff")))
		case m.Attempt == 1:
			return RetryAfter(0, nil)
		}
		panic("broken")
	}, Retries(time.Hour))
	take := func(count int) map[string]bool {
		found := map[string]bool{}
		for range count {
			found[next(s, seen)] = true
		}
		return found
	}
	equal(t, take(3), map[string]bool{
		"-0-0 normal 1 false false":    true,
		".high-0-0 high 1 false false": true,
		".high-0-0 high 2 true false":  true,
	})
	s.python("n = 0", "while n < 2: n += client.admin.redrive(topic, topic)")
	equal(t, take(2), map[string]bool{"-0-0 normal 1 false true": true, ".high-0-0 high 1 false true": true})
	s.ok(stop())
}

func TestHandlersRunSideBySideAndAStopLetsThemFinish(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(20)...)
	seen, finish := make(chan string, 40), make(chan bool)
	ctx, stop := context.WithCancel(s.ctx)
	ended := make(chan error)
	go func() {
		ended <- s.Work(ctx, s.name, s.name, func(ctx context.Context, m *Message) error {
			seen <- fmt.Sprint(string(m.Value), " ", m.Attempt)
			<-finish
			return ctx.Err()
		}, Concurrency(4))
	}()
	found := map[string]int{}
	for range 4 {
		found[next(s, seen)]++
	}
	stop()
	close(finish)
	s.ok(next(s, ended))
	stopSecond := s.work(func(_ context.Context, m *Message) error {
		seen <- fmt.Sprint(string(m.Value), " ", m.Attempt)
		return nil
	})
	for range 16 {
		found[next(s, seen)]++
	}
	s.ok(stopSecond())
	for _, value := range numbers(20) {
		equal(t, found[value+" 1"], 1)
	}
	equal(t, len(seen), 0)
}

func TestAStuckWorkerGivesBackWhatWaitsAndAfterItsGraceWhatRuns(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send("a", "b")
	seen := make(chan string, 4)
	stop := s.work(func(ctx context.Context, m *Message) error {
		seen <- string(m.Value)
		<-ctx.Done()
		return ctx.Err()
	}, Grace(0))
	equal(t, next(s, seen), "a")
	stopSecond := s.work(func(_ context.Context, m *Message) error {
		seen <- fmt.Sprint(string(m.Value), m.Attempt)
		return nil
	})
	equal(t, next(s, seen), "b1")
	s.ok(stop())
	equal(t, next(s, seen), "a1")
	s.ok(stopSecond())
}

func TestAnOrderedQueueStaysInOrderThroughFailures(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.python("client.admin.alter_queue(topic, topic, order='strict')")
	s.send(numbers(20)...)
	seen, running := make(chan string, 20), atomic.Int32{}
	stop := s.work(func(_ context.Context, m *Message) error {
		defer running.Add(-1)
		if running.Add(1) > 1 {
			t.Error("two handlers run")
		}
		if m.Offset%5 == 0 && m.Attempt == 1 {
			return errors.New("once")
		}
		seen <- string(m.Value)
		return nil
	}, Concurrency(8), Retries(20*time.Millisecond))
	for _, value := range numbers(20) {
		equal(t, next(s, seen), value)
	}
	s.ok(stop())
}

func TestAHandlerPastItsTimeLimitKeepsItsKeyButNoOther(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.python(
		"client.admin.alter_queue(topic, topic, order='key')",
		"client.producer().send_many(topic, [b'a1', b'a2', b'b1'], keys=[b'a', b'a', b'b'])",
	)
	seen, mayReturn := make(chan string, 4), make(chan struct{})
	stop := s.work(func(_ context.Context, m *Message) error {
		if m.Offset == 0 && m.Attempt == 1 {
			<-mayReturn
		}
		seen <- string(m.Value)
		return nil
	}, TimeLimit(50*time.Millisecond), Retries(time.Millisecond))
	equal(t, next(s, seen), "b1")
	close(mayReturn)
	for _, value := range []string{"a1", "a1", "a2"} {
		equal(t, next(s, seen), value)
	}
	s.ok(stop())
}

func TestDelayedMessagesComeWithTheirPriorityAndExpiredOnesDoNot(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.ok(
		errOf(
			s.producer.Send(
				s.ctx,
				Record{Topic: s.name, Headers: []Header{{"millpond-expires", []byte("1")}}},
			),
		),
	)
	s.ok(errOf(s.producer.Send(s.ctx, s.record("tomorrow"), After(24*time.Hour))))
	ack := must(s.producer.Send(s.ctx, s.record("soon"), After(200*time.Millisecond), AtPriority(Low)))
	equal(t, ack.ScheduledID != "", true)
	seen := make(chan string, 3)
	stop := s.work(func(_ context.Context, m *Message) error {
		seen <- string(m.Value) + " " + string(m.Priority)
		return nil
	})
	equal(t, next(s, seen), "soon low")
	s.ok(stop())
	equal(t, len(seen), 0)
}

func TestACancelledMessageEndsItsHandlersContext(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.ok(errOf(s.producer.Send(s.ctx, Record{Topic: s.name, Key: []byte("k")})))
	seen := make(chan error, 2)
	stop := s.work(func(ctx context.Context, _ *Message) error {
		seen <- nil
		<-ctx.Done()
		seen <- ctx.Err()
		return ctx.Err()
	})
	next(s, seen)
	s.python("client.admin.cancel_message(topic, topic, key=b'k')")
	s.is(next(s, seen), context.Canceled)
	s.ok(stop())
}

func TestPrioritiesTakeTurnsByTheirWeights(t *testing.T) {
	w := &worker{}
	for _, tier := range []int{0, 2, 2, 4} {
		l := &workLink{tier: tier}
		for range 100 {
			l.ready = append(l.ready, &job{Message: Message{Priority: priorities[tier]}})
		}
		w.links = append(w.links, l)
	}
	taken := map[Priority]int{}
	for range 136 {
		taken[w.take().Priority]++
	}
	equal(t, taken, map[Priority]int{Critical: 100, Normal: 30, Background: 6})
}

func TestAPythonAppRunsJobsAndTellsTheirResults(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	tasks := s.producer.Tasks("shop")
	s.is(errOf(s.producer.Tasks("nobody").Enqueue(s.ctx, "add", nil)), ErrUnknownTask)
	s.runApp("shop", "add")
	dead := s.deadJob("the worker was lost")
	// Result notices a lost job only after keyWait, so these two wait beside the others.
	crashed, cancelled := make(chan error, 1), make(chan error, 1)
	go func() { crashed <- dead.Result(s.ctx, nil) }()
	lost := must(tasks.Enqueue(s.ctx, "add", map[string]int{"a": 1}, After(time.Hour)))
	go func() { cancelled <- lost.Result(s.ctx, nil) }()
	isScheduled := func() {
		equal(t, must(lost.Info(s.ctx)).State, JobScheduled)
	}
	isScheduled()
	behind := *s.view.Load() // as if the watched broker had not yet told of the first scheduled message
	behind.topics, behind.version, behind.outdated = maps.Clone(behind.topics), 0, make(chan struct{})
	delete(behind.topics, "__scheduled")
	s.view.Store(&behind)
	isScheduled()
	s.python(
		"with client.producer() as producer:",
		" assert producer.cancel('tasks.shop.queue-default', '"+lost.ID+"')",
	)

	for _, options := range [][]SendOption{nil, {After(100 * time.Millisecond), AtPriority(High)}} {
		for _, task := range []string{"add", "shop.add_in_turns"} {
			var sum int
			job := must(tasks.Enqueue(s.ctx, task, map[string]int{"a": 1}, options...))
			other := make(chan error, 1)
			go func() { other <- job.Result(s.ctx, nil) }()
			s.ok(job.Result(s.ctx, &sum))
			s.ok(next(s, other))
			equal(t, sum, 3)
		}
	}
	err := must(tasks.Enqueue(s.ctx, "fail", nil)).Result(s.ctx, nil)
	s.is(err, ErrJobFailed)
	equal(t, asError(err).Facts["type"], "ValueError")
	s.is(errOf(tasks.Enqueue(s.ctx, "add", nil)), ErrInvalidArguments)
	s.is(errOf(tasks.Enqueue(s.ctx, "add", map[string]int{"a": 1, "c": 1})), ErrInvalidArguments)
	s.is(errOf(tasks.Enqueue(s.ctx, "add", map[string]string{"a": "1"})), ErrInvalidArguments)
	s.ok(must(tasks.Enqueue(s.ctx, "once", nil)).Result(s.ctx, nil))

	var counted []any
	nilSlices := map[string][]string{"names": nil, "only": nil}
	s.ok(must(tasks.Enqueue(s.ctx, "count", nilSlices)).Result(s.ctx, &counted))
	equal(t, counted, []any{0.0, true})

	outdated := s.producer.Tasks("shop") // its list is from a release in which add took other types
	earlier := must(outdated.find(s.ctx, "add"))
	earlier.Schemas = nil
	s.ok(json.Unmarshal([]byte(`[{"properties":{"a":{"type":["string"]}}}]`), &earlier.Schemas))
	outdated.declared = []taskInfo{earlier}
	s.ok(must(outdated.Enqueue(s.ctx, "add", map[string]int{"a": 1})).Result(s.ctx, nil))

	s.is(next(s, cancelled), ErrJobFailed)
	facts := asError(next(s, crashed)).Facts
	equal(t, []string{facts["type"], facts["message"]}, []string{"DeadLetter", "the worker was lost"})
}

// deadJob returns a job of the shop that became a dead letter without a status.
func (s *scene) deadJob(reason string) *Job {
	tasks, queue := s.producer.Tasks("shop"), "tasks.shop.queue-crashes"
	tasks.declared, tasks.readAt = []taskInfo{{Name: "crash", Queue: "crashes"}}, time.Now().Add(time.Hour)
	job := must(tasks.Enqueue(s.ctx, "crash", nil))
	ctx, stop := context.WithCancel(s.ctx)
	defer stop()
	s.ok(s.Work(ctx, queue, queue, func(context.Context, *Message) error {
		stop()
		return Reject(errors.New(reason))
	}))
	return job
}

func TestASlowWorkerDoesNotRevokeWhatItHasJustGranted(t *testing.T) {
	for _, pace := range []float64{0, 0.01, 0.3, 1, 1000} {
		l, again := &workLink{}, &pb.WorkRequest{}
		w := &worker{concurrency: 1, pace: pace, links: []*workLink{l}}
		w.grant(l, &pb.WorkRequest{})
		w.grant(l, again)
		equal(t, again.Revoke || again.Credit > 0, false)
	}
}

func TestASuspectBeginsAfterItsWorkerHasStoodStill(t *testing.T) {
	suspect, now := &job{isSuspect: true}, time.Now()
	w := &worker{concurrency: 1, isStalled: true}
	w.keepPace(now) // a long message has ended
	w.suspects = []*job{suspect}
	w.keepPace(now.Add(2 * stallAfter))
	equal(t, w.take() == suspect, true)
}

func TestANewLeaderHearsOfAllThatIsHeldAndOfUnansweredOutcomes(t *testing.T) {
	linkTo := func(broker uint32) *workLink {
		return &workLink{
			link:       &link[pb.WorkRequest, pb.WorkResponse]{broker: broker},
			partitions: map[uint64]*workPartition{}, awaited: map[uint64]*workPartition{},
		}
	}
	lease := func(offset uint64) outcome { return outcome{ticket: offset, start: offset, end: offset + 1} }
	old, fresh, request := linkTo(1), linkTo(2), &pb.WorkRequest{}
	p := &workPartition{link: old, sent: map[uint64]outcome{}}
	w := &worker{links: []*workLink{old, fresh}, running: []*job{{partition: p, lease: lease(4)}}}
	p.outcomes = []outcome{lease(1).after(nil), lease(2).after(nil)}
	w.report(p, &pb.WorkRequest{})
	w.receive(old, &pb.WorkResponse{Settled: []*pb.Settled{{Number: 1}}})
	p.outcomes, old.ready = []outcome{lease(3).after(errGoexit)}, []*job{{partition: p, lease: lease(5)}}

	w.detach(p)
	w.subscribe(&view{byID: map[string]*pb.Topic{"": {Partitions: []*pb.Partition{{Leader: 2}}}}}, p)
	w.report(p, request)
	held, verdicts := []uint64{}, map[uint64]pb.Verdict{}
	for _, each := range fresh.starts[0].Held {
		held = append(held, each.Start)
	}
	for _, each := range request.Settlements {
		verdicts[each.Start] = each.Verdict
	}
	equal(t, held, []uint64{2, 3, 4, 5})
	equal(t, verdicts, map[uint64]pb.Verdict{
		2: pb.Verdict_VERDICT_ACK, 3: pb.Verdict_VERDICT_NACK, 5: pb.Verdict_VERDICT_RELEASE,
	})
}
