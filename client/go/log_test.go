package millpond

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

func numbers(count int) (values []string) {
	for i := range count {
		values = append(values, fmt.Sprint(i))
	}
	return values
}

func TestTopicsAreCreatedListedAndDeleted(t *testing.T) {
	s := newScene(t, Topic{Partitions: 2, Config: map[string]string{"retention_ms": "7200000"}})
	find := func() (found Topic) {
		for _, topic := range must(s.ListTopics(s.ctx)) {
			if topic.Name == s.name {
				found = topic
			}
		}
		return found
	}
	equal(t, find().Partitions, 2)
	equal(t, find().Config["retention_ms"], "7200000")
	s.is(s.CreateTopic(s.ctx, Topic{Name: s.name}), ErrTopicExists)
	retention := func(ms string) Topic { return Topic{Name: s.name, Config: map[string]string{"retention_ms": ms}} }
	s.python("client.admin.alter_topic(topic, config={'retention_ms': -1})")
	s.ok(s.DeclareTopic(s.ctx, retention("7200000")))
	s.is(s.DeclareTopic(s.ctx, retention("60000")), ErrInvalidConfig)
	s.is(s.DeclareTopic(s.ctx, Topic{Name: s.name, Partitions: 3}), ErrInvalidConfig)
	s.ok(s.DeclareTopic(s.ctx, Topic{Name: s.name + "-declared", Partitions: 1}))
	s.is(s.CreateTopic(s.ctx, Topic{Name: s.name + "-declared"}), ErrTopicExists)
	s.is(s.CreateTopic(s.ctx, Topic{Name: "no spaces"}), ErrInvalidTopicName)
	heartbeats := "__debezium-heartbeat." + s.name
	s.ok(s.CreateTopic(s.ctx, Topic{Name: heartbeats}))
	isHeartbeats := func(topic Topic) bool { return topic.Name == heartbeats }
	equal(t, slices.ContainsFunc(must(s.ListTopics(s.ctx)), isHeartbeats), true)
	s.ok(s.DeleteTopic(s.ctx, s.name))
	equal(t, find().Name, "")
	s.is(s.DeleteTopic(s.ctx, s.name), ErrUnknownTopic)
	s.is(errOf(s.producer.Send(s.ctx, s.record("a"))), ErrUnknownTopic)
}

func TestAProducerFollowsATopicThatIsAlteredOrMadeAnew(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	large := s.record(strings.Repeat("a", 2000))
	s.ok(errOf(s.producer.Send(s.ctx, large)))
	s.python("client.admin.alter_topic(topic, partitions=2, config={'record_bytes_max': 1024})")
	s.ok(s.catchUp(s.ctx))
	s.is(errOf(s.producer.Enqueue(s.ctx, large)), ErrRecordTooLarge)
	equal(t, must(s.producer.Send(s.ctx, s.record("a"), ToPartition(1))).Partition, 1)
	s.ok(s.DeleteTopic(s.ctx, s.name))
	s.ok(s.CreateTopic(s.ctx, Topic{Name: s.name, Partitions: 1}))
	equal(t, must(s.producer.Send(s.ctx, large)), Ack{Topic: s.name})
	s.is(errOf(s.producer.Send(s.ctx, large, ToPartition(1))), ErrUnknownPartition)
}

func TestWrongCredentialsAndOptionsAreRefused(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.is(errOf(Connect(s.ctx, "", WithToken("wrong"))), ErrUnauthenticated)
	s.is(errOf(Connect(s.ctx, "", WithTLS(&tls.Config{}))), ErrInvalidConfig)
	s.is(errOf(Connect(s.ctx, "no port")), ErrInvalidConfig)
	s.is(errOf(s.NewProducer(Compress(2))), ErrInvalidConfig)
	s.is(errOf(s.NewConsumer(s.ctx, []string{s.name}, ManualCommit())), ErrInvalidConfig)
	s.is(s.Work(s.ctx, s.name, "g", nil), ErrInvalidConfig)
	s.is(errOf(s.producer.Send(s.ctx, s.record("a"), ToPartition(1))), ErrUnknownPartition)
	s.is(errOf(s.producer.Send(s.ctx, s.record("a"), AtPriority("soon"))), ErrInvalidRequest)
	s.is(errOf(s.producer.Send(s.ctx, s.record(strings.Repeat("a", 1<<20+1)))), ErrRecordTooLarge)
	s.consumer(InGroup(s.name))
	s.is(
		s.Work(s.ctx, s.name, s.name, func(context.Context, *Message) error { return nil }),
		ErrInvalidRequest,
	)
	s.ok(s.Close())
	s.is(errOf(s.producer.Send(s.ctx, s.record("a"))), ErrClientClosed)
	s.is(errOf(s.ListTopics(s.ctx)), ErrClientClosed)
}

func TestPythonReadsEveryCodecAndFindsKeysWhereItWouldPutThem(t *testing.T) {
	s := newScene(t, Topic{Partitions: 3})
	for _, codec := range []Compression{NoCompression, Gzip, LZ4, Zstd} {
		producer := must(s.NewProducer(Compress(codec)))
		for i, size := range []int{0, 200, 70_000, 900_000} {
			key := fmt.Appendf(nil, "%d-%d", codec, i)
			record := Record{
				Topic:   s.name,
				Key:     key,
				Value:   make([]byte, size),
				Headers: []Header{{"key", key}},
			}
			s.ok(errOf(producer.Send(s.ctx, record)))
		}
	}
	equal(t, s.python(
		"from millpond.wire.partitioner import partition_for",
		"with client.consumer(topic, stop='end') as consumer: records = list(consumer)",
		"assert all(r.partition == partition_for(r.key, 3) and r.headers['key'] == r.key for r in records)",
		"print(len(records), sum(len(r.value) for r in records))"), "16 3880800")
	equal(t, len(strings.Join(s.read(s.consumer(), 16), "")), 3880800)
}

func TestMoreThanTheBufferAndTheCreditArrivesInOrder(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.producer = must(s.NewProducer(BufferBytes(3 << 20)))
	values := numbers(2000)
	for i := range values {
		values[i] += strings.Repeat(" ", 10_000)
	}
	s.send(values...)
	equal(t, slices.Equal(s.read(s.consumer(), len(values)), values), true)
}

func TestARefusedRecordDoesNotTakeItsNeighboursAlong(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	var deliveries []Delivery
	for i, value := range numbers(300) {
		record := s.record(value)
		if i%100 == 50 {
			record.Timestamp = time.Now().AddDate(1, 0, 0)
		}
		deliveries = append(deliveries, must(s.producer.Enqueue(s.ctx, record)))
	}
	s.is(s.producer.Flush(s.ctx), ErrInvalidRecord)
	values, offset := s.read(s.consumer(), 297), int64(0)
	for i, delivery := range deliveries {
		ack, err := delivery.Wait(s.ctx)
		if i%100 == 50 {
			s.is(err, ErrInvalidRecord)
			equal(t, errors.Is(err, ErrOutcomeUnknown), false)
			continue
		}
		equal(t, ack.Offset, offset)
		equal(t, values[offset], fmt.Sprint(i))
		offset++
	}
}

func TestAFullQueueFillsTheBufferAndTheProducerGoesOnAfterGivingUp(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.python("client.admin.alter_queue(topic, topic, depth=2)",
		"client.admin.purge(topic, topic)") // the depth holds once the leader has loaded the queue
	s.send("a", "b")
	producer := must(s.NewProducer(BufferBytes(30), DeliveryTimeout(2*time.Second)))
	delivery := must(producer.Enqueue(s.ctx, s.record("late")))
	short, cancel := context.WithTimeout(s.ctx, 100*time.Millisecond)
	defer cancel()
	s.is(errOf(producer.Enqueue(short, s.record("no room"))), ErrBufferFull)
	s.is(errOf(delivery.Wait(s.ctx)), ErrDeliveryTimeout)
	s.is(producer.Flush(s.ctx), ErrQueueFull)
	stop := s.work(func(context.Context, *Message) error { return nil })
	s.send(numbers(4)...) // a batch that is larger than the depth
	for err := error(ErrQueueFull); err != nil; err = errOf(producer.Send(s.ctx, s.record("c"))) {
		s.is(err, ErrQueueFull)
	}
	s.ok(stop())
	equal(t, s.read(s.consumer(), 7), []string{"a", "b", "0", "1", "2", "3", "c"})
}

func TestOnlyCommittedRecordsAreReadAndHandled(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.python(
		"with client.producer(transactional_id=topic) as producer:",
		" for value in (b'a', b'aborted', b'b'):",
		"  try:",
		"   with producer.transaction():",
		"    producer.send(topic, value); producer.flush()",
		"    if value == b'aborted': raise KeyError",
		"  except KeyError: pass")
	equal(t, s.read(s.consumer(), 2), []string{"a", "b"})
	seen := make(chan string, 3)
	stop := s.work(func(_ context.Context, m *Message) error { seen <- string(m.Value); return nil })
	equal(t, []string{next(s, seen), next(s, seen)}, []string{"a", "b"})
	s.ok(stop())
}

func TestAConsumerBeginsWhereItIsToldAndPassesDeletedRecords(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	at := time.Now().Add(-time.Hour)
	for i, value := range numbers(3) {
		s.ok(
			errOf(
				s.producer.Send(
					s.ctx,
					Record{
						Topic:     s.name,
						Value:     []byte(value),
						Timestamp: at.Add(time.Duration(i) * time.Second),
					},
				),
			),
		)
	}
	atEnd, inGroup := s.consumer(FromEnd()), s.consumer(FromEnd(), InGroup(s.name))
	s.send("new")
	equal(t, s.read(atEnd, 1), []string{"new"})
	equal(t, s.read(inGroup, 1), []string{"new"})
	equal(t, s.read(s.consumer(FromOffset(1)), 1), []string{"1"})
	equal(t, s.read(s.consumer(FromTime(at.Add(2*time.Second))), 1), []string{"2"})
	s.is(errOf(s.consumer(FromOffset(99)).Next(s.ctx)), ErrOffsetOutOfRange)
	s.python("client.admin.trim_topic(topic, before=3)")
	equal(t, s.read(s.consumer(FromOffset(1)), 1), []string{"new"})
}

func TestAGroupContinuesBehindWhatWasFinishedOrCommitted(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(6)...)
	first := s.consumer(InGroup(s.name))
	equal(t, s.read(first, 3), []string{"0", "1", "2"})
	s.ok(first.Close())
	second := s.consumer(InGroup(s.name), ManualCommit())
	equal(t, s.read(second, 1), []string{"2"}) // it was still in hand
	s.ok(second.Commit(s.ctx))
	s.read(second, 2)
	s.ok(second.Close())
	equal(t, s.read(s.consumer(InGroup(s.name)), 1), []string{"3"})
}

// A Kafka client can commit any leader epoch.
func TestAGroupReadsOnFromAnEpochThatTheLogNeverHad(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(3)...)
	s.python(
		"import asyncio",
		"from millpond.gateways import GroupOffset, set_offsets",
		"async def commit():",
		" async with millpond.connect() as other:",
		"  await set_offsets(other, topic, {millpond.TopicPartition(topic, 0): GroupOffset(1, 1000)})",
		"asyncio.run(commit())")
	first := s.consumer(InGroup(s.name))
	equal(t, s.read(first, 1), []string{"1"})
	s.ok(first.Commit(s.ctx))
	s.ok(first.Close())
	equal(t, s.read(s.consumer(InGroup(s.name)), 1), []string{"2"})
}

func TestPartitionsMoveBetweenMembersWithoutARepeat(t *testing.T) {
	s := newScene(t, Topic{Partitions: 4})
	type read struct{ member, partition, offset int }
	reads, seen := make(chan read, 4), map[read]bool{}
	join := func(member int) {
		consumer := s.consumer(InGroup(s.name))
		go func() {
			for record := range consumer.Records(s.ctx) {
				reads <- read{member, record.Partition, int(record.Offset)}
			}
		}()
	}
	join(0)
	for round, ofSecond := 0, 0; ofSecond < 2; round++ {
		if ofSecond = 0; round == 1 {
			join(1)
		}
		for partition := range 4 {
			s.ok(errOf(s.producer.Send(s.ctx, s.record("a"), ToPartition(partition))))
		}
		for range 4 {
			r := next(s, reads)
			ofSecond, r.member = ofSecond+r.member, 0
			equal(t, seen[r] || r.offset != round, false)
			seen[r] = true
		}
	}
}

// standStill halts a member, as a pause of its process does, until another one has its partition.
func (s *scene) standStill(member *Consumer, meanwhile func(other *Consumer)) {
	member.mu.Lock()
	defer member.mu.Unlock()
	other := s.consumer(InGroup(s.name), ManualCommit())
	s.read(other, 1)
	meanwhile(other)
	s.ok(other.Close())
}

func TestADroppedMemberContinuesBehindWhatItHadFinished(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(6)...)
	member := s.consumer(InGroup(s.name), SessionTimeout(time.Second))
	s.read(member, 3)
	s.standStill(member, func(*Consumer) {})
	equal(t, s.read(member, 1), []string{"3"})
	s.ok(member.Commit(s.ctx))
}

func TestADroppedMemberFollowsAResetToItsCommittedOffset(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(6)...)
	member := s.consumer(InGroup(s.name), SessionTimeout(time.Second))
	s.read(member, 3)
	func() {
		member.mu.Lock()
		defer member.mu.Unlock()
		s.python("client.admin.reset_offsets(topic, topic, to=0)") // it returns once the member is dropped
	}()
	equal(t, s.read(member, 1), []string{"0"})
}

// repair starts an operator's call, and returns once the member, which has a record in hand, has heard of it.
func (s *scene) repair(member *Consumer, call string) (done <-chan string) {
	ended := make(chan string, 1)
	go func() { ended <- s.python("client.admin." + call) }()
	for isRevoked := false; !isRevoked; time.Sleep(time.Millisecond) {
		s.ok(s.ctx.Err())
		member.mu.Lock()
		isRevoked = member.inHand.isRevoked
		member.mu.Unlock()
	}
	return ended
}

func TestAMemberFollowsResetsAndAPauseWhateverItCommitsLate(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(20)...)
	for group, options := range map[string][]ConsumerOption{"a": nil, "m": {ManualCommit()}} {
		member := s.consumer(append(options, InGroup(s.name+group))...)
		name := "topic + '" + group + "'"
		s.read(member, 5)
		for _, offset := range []string{"15", "2"} {
			done := s.repair(member, "reset_offsets("+name+", topic, to="+offset+")")
			s.ok(member.Commit(s.ctx))
			next(s, done)
			equal(t, s.read(member, 1), []string{offset})
		}
		done := s.repair(member, "pause_group("+name+")")
		s.ok(member.Commit(s.ctx))
		next(s, done)
		briefly, cancel := context.WithTimeout(s.ctx, 200*time.Millisecond)
		s.is(errOf(member.Next(briefly)), context.DeadlineExceeded)
		cancel()
		equal(t, s.python(
			"try: client.admin.skip_record("+name+", topic, partition=0, offset=3)",
			"except millpond.errors.InvalidRequest: print('rejected')",
			"client.admin.resume_group("+name+")"), "rejected")
		equal(t, s.read(member, 1), []string{"3"})
	}
}

func TestACommitTellsOfRecordsThatWentToAnotherMember(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(6)...)
	member := s.consumer(InGroup(s.name), SessionTimeout(time.Second))
	s.read(member, 3)
	s.standStill(member, func(other *Consumer) {
		for s.read(other, 1)[0] != "4" {
		}
		s.ok(other.Commit(s.ctx))
	})
	equal(t, s.read(member, 1), []string{"5"})
	s.is(member.Commit(s.ctx), ErrCommitFenced)
	s.ok(member.Commit(s.ctx))
}

func TestCloseTellsThatTheLastRecordsWentToAnotherMember(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.send(numbers(6)...)
	member := s.consumer(InGroup(s.name), SessionTimeout(time.Second))
	s.read(member, 3)
	s.standStill(member, func(other *Consumer) {
		s.read(other, 3)
		s.ok(other.Commit(s.ctx))
	})
	member.mu.Lock()
	for len(member.missed) == 0 && member.progress.wait(s.ctx, &member.mu) {
	}
	member.mu.Unlock()
	s.is(member.Close(), ErrCommitFenced)
}

// announcing is a context that says when somebody first waits on it.
type announcing struct {
	context.Context
	announce func()
}

func (a announcing) Done() <-chan struct{} {
	a.announce()
	return a.Context.Done()
}

func TestEachFlushThatWaitsForAFailedRecordReportsIt(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.python("client.admin.alter_queue(topic, topic, depth=1)",
		"client.admin.purge(topic, topic)") // the depth holds once the leader has loaded the queue
	s.send("fills the queue")
	s.ok(errOf(s.producer.Enqueue(s.ctx, s.record("waits"))))
	waiting, results := make(chan bool, 2), make(chan error, 2)
	for range 2 {
		ctx := announcing{s.ctx, sync.OnceFunc(func() { waiting <- true })}
		go func() { results <- s.producer.Flush(ctx) }()
		next(s, waiting)
	}
	s.ok(s.DeleteTopic(s.ctx, s.name))
	s.is(next(s, results), ErrDeliveryFailed)
	s.is(next(s, results), ErrDeliveryFailed)
	s.ok(s.producer.Flush(s.ctx))
}
