package millpond

import (
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

const growthKeys = 50

// inOrder counts records whose values are 0, 1, 2 and so on for each key.
type inOrder struct {
	sync.Mutex
	following    map[string]int
	count, wrong int
}

func (o *inOrder) add(r *Record) int {
	o.Lock()
	defer o.Unlock()
	if string(r.Value) != strconv.Itoa(o.following[string(r.Key)]) {
		o.wrong++
	}
	o.following[string(r.Key)]++
	o.count++
	return o.count
}

// growUnderLoad writes keyed records while the topic grows twice, and returns how many.
func (s *scene) growUnderLoad() (sent int) {
	var hasGrown atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		for round, isLast := 0, false; !isLast; round++ {
			isLast = hasGrown.Load()
			var last Delivery
			for key := range growthKeys {
				r := Record{Topic: s.name, Key: fmt.Append(nil, "key-", key), Value: fmt.Append(nil, round)}
				last = must(s.producer.Enqueue(s.ctx, r))
				sent++
			}
			chosen := Record{Topic: s.name, Key: []byte("chosen"), Value: fmt.Append(nil, round)}
			placed := must(s.producer.Enqueue(s.ctx, chosen, ToPartition(1)))
			if sent++; round%4 == 0 {
				must(last.Wait(s.ctx))
				if must(placed.Wait(s.ctx)).Partition != 1 {
					panic("a record has left its chosen partition")
				}
			}
		}
	})
	s.python("client.admin.alter_topic(topic, partitions=4)", "client.admin.alter_topic(topic, partitions=12)")
	s.ok(s.catchUp(s.ctx))
	hasGrown.Store(true)
	writer.Wait()
	s.ok(s.producer.Flush(s.ctx))
	return sent
}

func TestKeysStayInOrderWhileATopicGrows(t *testing.T) {
	s := newScene(t, Topic{Partitions: 2})
	sent := s.growUnderLoad()
	for _, options := range [][]ConsumerOption{nil, {InGroup(s.name), ManualCommit()}} {
		consumer, order := s.consumer(options...), inOrder{following: map[string]int{}}
		for order.add(must(consumer.Next(s.ctx))) < sent {
		}
		equal(t, order.wrong, 0)
		s.ok(consumer.Close())
	}
}

func TestMembersWaitForEachOthersParents(t *testing.T) {
	s := newScene(t, Topic{Partitions: 2})
	sent := s.growUnderLoad()
	order, done := inOrder{following: map[string]int{}}, make(chan struct{})
	for _, consumer := range []*Consumer{s.consumer(InGroup(s.name)), s.consumer(InGroup(s.name))} {
		go func() {
			for record, err := range consumer.Records(s.ctx) {
				if err == nil && order.add(record) == sent {
					close(done)
				}
			}
		}()
		defer consumer.Close()
	}
	next(s, done)
	equal(t, order.wrong, 0)
}

func TestADroppedMemberRepeatsAChildWhoseParentWasReadAgain(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	send := func(values ...string) {
		for _, value := range values {
			r := Record{Topic: s.name, Key: []byte("b"), Value: []byte(value)} // moves to partition 1
			must(must(s.producer.Enqueue(s.ctx, r)).Wait(s.ctx))
		}
	}
	send("0", "1")
	s.python("client.admin.alter_topic(topic, partitions=2)")
	s.ok(s.catchUp(s.ctx))
	send("2", "3", "4")
	member := s.consumer(InGroup(s.name), SessionTimeout(time.Second))
	member.mu.Lock()
	member.member.markedAt = time.Now().Add(time.Hour) // no automatic commit is due
	member.mu.Unlock()
	equal(t, s.read(member, 4), []string{"0", "1", "2", "3"})
	s.standStill(member, func(*Consumer) {})
	equal(t, s.read(member, 3), []string{"2", "3", "4"})
}
