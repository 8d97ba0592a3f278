package millpond

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

const fetchCreditBytes = 8 << 20 // what each broker may send ahead (rule 38)

type fetchLink struct {
	*link[pb.FetchRequest, pb.FetchResponse]
	cursors map[uint32]*cursor // by handle
	request *pb.FetchRequest   // what is yet to be sent
}

// chunk is what a broker has sent for a subscription, and is not yet read.
type chunk struct {
	cursor *cursor
	link   *fetchLink
	data   []byte
	end    *pb.Fetched // in place of data: the subscription ends here
}

// opened is the batch that is being read.
type opened struct {
	batch
	cursor *cursor
}

func (k *Consumer) step(v *view, now time.Time) time.Duration {
	if k.member == nil && v != k.followed {
		k.followTopics(k.client.view.Load())
		k.followed = v
	}
	for _, c := range k.cursors {
		leader := v.leader(c.id)
		if c.link != nil && leader != 0 && leader != c.link.broker {
			k.unsubscribe(c)
		}
		if c.link != nil || !c.isReady || c.isRevoked || k.err != nil || now.Before(c.retryAt) {
			continue
		}
		if len(k.unfinished(v, c)) > 0 {
			continue
		}
		if leader == 0 {
			k.warner.note(errNoLeader)
			continue
		}
		k.handles++
		c.topic, c.link, c.handle = v.byID[c.id.topicID].Name, k.linkTo(v, leader), k.handles
		c.link.cursors[c.handle] = c
		c.link.request.Start = append(c.link.request.Start, &pb.FetchStart{
			Handle: c.handle, TopicId: []byte(c.id.topicID), Partition: c.id.number, Offset: c.offset,
			LeaderEpoch: c.knownEpoch(),
		})
	}
	for _, l := range k.links {
		r := l.request
		r.Ping = l.pingIfDue(now)
		if r.Ping != 0 || len(r.Start)+len(r.Stop) > 0 || r.CreditBytes >= fetchCreditBytes/4 {
			l.send(r)
			l.request = &pb.FetchRequest{}
		}
	}
	return 0
}

func (p position) knownEpoch() *int32 {
	if p.epoch < 0 {
		return nil
	}
	return proto.Int32(p.epoch)
}

// followTopics reads new partitions, and topics that were made anew, from their beginning.
func (k *Consumer) followTopics(v *view) {
	for _, c := range k.cursors {
		if v.partition(c.id) == nil {
			k.client.log.Warn("millpond: a topic was deleted; its consumer waits for it", "topic", c.topic)
			k.drop(c)
		}
	}
	for _, name := range v.withPriorities(k.topics) {
		for n := range v.topics[name].GetPartitions() {
			if id := idOf(v.topics[name], n); k.cursors[id] == nil {
				k.cursors[id] = &cursor{id: id, position: position{0, -1}, isReady: true}
			}
		}
	}
}

func (k *Consumer) linkTo(v *view, broker uint32) *fetchLink {
	if l := k.links[broker]; l != nil {
		return l
	}
	l := &fetchLink{cursors: map[uint32]*cursor{}, request: &pb.FetchRequest{CreditBytes: fetchCreditBytes}}
	receive := func(response *pb.FetchResponse) {
		for _, fetched := range response.Fetched {
			k.receive(l, fetched)
		}
	}
	ended := func(err *Error) {
		delete(k.links, broker)
		for _, c := range l.cursors {
			k.refused(c, err)
		}
	}
	l.link = openLink[pb.FetchRequest](
		&k.linkOwner,
		v,
		broker,
		pb.FetchService_Fetch_FullMethodName,
		receive,
		ended,
	)
	k.links[broker] = l
	return l
}

func (k *Consumer) receive(l *fetchLink, fetched *pb.Fetched) {
	c := l.cursors[fetched.Handle]
	if c == nil {
		l.request.CreditBytes += uint64(len(fetched.Batches))
		return
	}
	if len(fetched.Batches) > 0 {
		c.failures = 0
		k.warner.clear()
		k.fetched = append(k.fetched, chunk{cursor: c, link: l, data: fetched.Batches})
	}
	if fetched.DivergedAt != nil || Code(fetched.Error.GetCode()) == ErrOffsetOutOfRange {
		k.fetched = append(
			k.fetched,
			chunk{cursor: c, link: l, end: fetched},
		) // it moves the cursor, in its turn
	} else if fetched.Error != nil {
		k.refused(c, errorOf(fetched.Error))
	}
	k.progress.notify()
}

func (k *Consumer) refused(c *cursor, err *Error) {
	k.unsubscribe(c)
	if !err.Retriable() && !isBehind(err) && err.Code != ErrInternal {
		k.fail(err)
	}
	c.backOff()
	k.warner.note(err)
}

// unsubscribe discards what was fetched for a partition, so the next subscription begins at its position.
func (k *Consumer) unsubscribe(c *cursor) {
	if c.link == nil {
		return
	}
	k.fetched = slices.DeleteFunc(k.fetched, func(each chunk) bool {
		if each.cursor == c {
			each.link.request.CreditBytes += uint64(len(each.data))
		}
		return each.cursor == c
	})
	if k.current.cursor == c {
		k.current = opened{}
	}
	delete(c.link.cursors, c.handle)
	c.link.request.Stop = append(c.link.request.Stop, c.handle)
	c.link = nil
	k.wake.raise()
}

// take returns the next record that has arrived, or nil.
func (k *Consumer) take() *Record {
	for k.err == nil {
		if c := k.current.cursor; c != nil {
			for len(k.current.records) > 0 {
				r := &k.current.records[0]
				if k.current.records = k.current.records[1:]; r.Offset >= c.offset {
					r.Topic, r.Partition = c.topic, int(c.id.number)
					k.inHand, k.before = c, c.position
					c.position, c.wasRead = position{r.Offset + 1, k.current.leaderEpoch}, true
					return r
				}
			}
			if k.current.nextOffset > c.offset {
				c.position = position{k.current.nextOffset, k.current.leaderEpoch}
			}
			k.current = opened{}
		}
		if len(k.fetched) == 0 {
			break
		}
		k.openNext()
	}
	return nil
}

// openNext decodes one batch, so that compressed ones take no more memory while they wait.
func (k *Consumer) openNext() {
	first := &k.fetched[0]
	c := first.cursor
	if first.end != nil {
		k.skip(c, first.end)
		return
	}
	b, rest, err := decodeBatch(first.data)
	if err != nil { // a new subscription has the broker verify the batch, and repair it (rule 15)
		if k.unsubscribe(c); c.isSuspect || err.Code != ErrCorruptBatch {
			k.fail(errorf(err.Code, "offset %d of %s-%d", c.offset, c.topic, c.id.number).because(err))
		}
		c.isSuspect = true
		return
	}
	if b.isLost {
		k.client.log.Warn(
			"millpond: records were given up as damaged",
			"topic",
			c.topic,
			"partition",
			c.id.number,
			"from",
			c.offset,
			"to",
			b.nextOffset,
		)
	}
	k.current, c.isSuspect, c.isFloating = opened{b, c}, false, false
	if first.link.request.CreditBytes += uint64(len(first.data) - len(rest)); len(rest) > 0 {
		first.data = rest
		return
	}
	if first.link.request.CreditBytes >= fetchCreditBytes/4 {
		k.wake.raise()
	}
	*first, k.fetched = chunk{}, k.fetched[1:]
}

// skip moves a cursor whose offset the log no longer has: it has diverged (rule 3), or was deleted.
func (k *Consumer) skip(c *cursor, end *pb.Fetched) {
	k.unsubscribe(c)
	to, why := end.GetDivergedAt(), "the log has lost records that were read"
	if end.DivergedAt == nil {
		err := errorOf(end.Error)
		if to, why = err.number("log_start"), "records were deleted before they were read"; to <= c.offset {
			k.fail(err)
			return
		}
	}
	isGap := end.DivergedAt == nil && !c.isFloating && to-c.offset > end.HiddenOffsets
	if isGap && !end.IsTrimmed && !k.skipsGaps {
		err := errorOf(end.Error)
		err.Message += ". To skip the deleted records, " + k.gapRemedy(c)
		k.fail(err)
		return
	}
	if end.DivergedAt != nil || isGap {
		k.client.log.Warn(
			"millpond: "+why,
			"topic",
			c.topic,
			"partition",
			c.id.number,
			"from",
			c.offset,
			"to",
			to,
		)
	}
	c.offset = to // the epoch stays: it tells of a further loss before the next record
}

func (k *Consumer) gapRemedy(c *cursor) string {
	if k.member == nil {
		return "pass SkipDeleted()"
	}
	return fmt.Sprintf("run: millpond group reset-offsets %q --topic %s --shift 0", k.group, c.topic)
}
