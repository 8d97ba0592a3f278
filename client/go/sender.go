package millpond

import (
	"cmp"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

const (
	inFlightMax       = 5 // what a partition remembers of a producer (rule 16)
	requestBatchesMax = 1000
)

// outBatch is a batch from its first record until its outcome.
type outBatch struct {
	columns     *columns // nil once it is sealed
	data        []byte
	count, size int
	enqueued    []bool // by record: whether Flush reports its failure
	deadline    time.Time
	producer    *Producer
	partition   *outPartition

	// The numbers of its first and last record, and the greatest patience among them: see avoiding.go.
	firstRecord, lastRecord uint64
	patience                time.Duration

	keyWriter pb.KeyWriter // whether the topic's key_hash has placed one of its records (rule 84)
	placedBy  uint32       // how many partitions the topic had when the records were placed (rule 86)
	chosen    []int        // the keyed records that were not placed by key_hash, and so never move

	isNumbered bool
	sequence   int32
	link       *produceLink // where an attempt is under way
	attempt    uint64
	sentAt     time.Time
	unknown    bool // an attempt may have been written
	isDone     bool

	done   chan struct{} // once it is closed, these no longer change
	ack    Ack
	err    *Error
	parts  []*outBatch // it was split into these
	places []Delivery  // by record, if the parts are for several partitions
}

// outPartition has a partition's batches in order. Finished ones stay behind an unfinished one, so that a
// retry is always among the last five.
type outPartition struct {
	id         partitionID
	topic      string
	batches    []*outBatch
	buffered   int    // the size of those that are not done
	lastRecord uint64 // the highest number of a record that it was given
	inFlight   int
	producerID int64
	epoch      int16
	sequence   int32
	isKnown    bool   // the partition has a batch of this epoch, so none can overtake the first (rule 18)
	isDraining bool   // an attempt has failed: nothing is sent until the others are answered
	gap        *Error // why a numbered batch is missing from the log, or nil
	lastError  error
	retrying

	responseTime time.Duration // of the latest acknowledged batch
}

func (o *outPartition) openBatch() *outBatch {
	if n := len(o.batches); n > 0 && o.batches[n-1].columns != nil {
		return o.batches[n-1]
	}
	return nil
}

type produceLink struct {
	*link[pb.ProduceRequest, pb.ProduceResponse]
	sent    map[uint64]*outBatch
	request *pb.ProduceRequest
	size    int

	backpressure backpressure

	waitsSince  time.Time // for the connection, or for the next answer
	hasAnswered bool
}

func (p *Producer) step(v *view, now time.Time) time.Duration {
	p.heldFor = 0
	undecided := p.placeAgain(v)
	for partition := range p.busy {
		p.expire(partition, v, now)
		if partition.inFlight == 0 {
			partition.isDraining = false
			p.closeGap(partition)
		}
		for len(partition.batches) > 0 && partition.batches[0].isDone {
			partition.batches[0] = nil
			partition.batches = partition.batches[1:]
		}
		if len(partition.batches) == 0 {
			partition.failures = 0
			delete(p.busy, partition)
		} else if !partition.isDraining && partition.gap == nil && !now.Before(partition.retryAt) {
			if !partition.waitsForAncestor(v, undecided) {
				p.transmit(partition, v, now)
			}
		}
	}
	for _, l := range p.links {
		if l.flush(); l.isOpen && len(l.sent) == 0 {
			l.lookedAt = now
			l.waitsSince = now
		} else {
			l.expectAnswers(now)
		}
	}
	if p.heldFor > 0 {
		if p.holdTimer == nil {
			p.holdTimer = time.AfterFunc(p.heldFor, p.wake.raise)
		}
		p.holdTimer.Reset(p.heldFor)
	}
	p.judgeBrokers(v, now)
	p.divert(v, now)
	return 0
}

// expire ends the batches that are out of time or without a topic, and attempts at a former leader.
func (p *Producer) expire(partition *outPartition, v *view, now time.Time) {
	if v.partition(partition.id) == nil && p.client.view.Load().partition(partition.id) == nil {
		p.failAll(partition, errorf(ErrUnknownTopic, "topic %q was deleted", partition.topic))
	}
	for i, b := range partition.batches {
		if leader := v.leader(partition.id); b.link != nil && leader != 0 && leader != b.link.broker {
			b.detach(true)
			partition.isDraining = true
		}
		if now.After(b.deadline) {
			late := errorf(ErrDeliveryTimeout, "a record was not acknowledged within %v", p.deliveryTimeout)
			p.finish(partition, b, late.because(p.delayCauseOf(partition)))
		} else if i >= inFlightMax {
			break
		}
	}
}

// closeGap continues in a new epoch after a loss (rule 19). Only what is certainly not written gets a new
// number.
func (p *Producer) closeGap(partition *outPartition) {
	if partition.gap == nil {
		return
	}
	for _, b := range partition.batches {
		if b.isNumbered && b.unknown {
			p.finish(partition, b, errorBehind(partition.gap))
		}
		b.isNumbered = false
	}
	if partition.epoch == math.MaxInt16 {
		partition.producerID, partition.epoch = newProducerID(), -1
	}
	partition.epoch++
	partition.sequence, partition.isKnown, partition.gap = 0, false, nil
}

// errorBehind returns the error for a batch that may be in the log, and cannot be retried because of a gap.
// It is ErrOutOfOrderSequence only if acknowledged records were lost.
func errorBehind(gap *Error) *Error {
	switch gap.Code {
	case ErrOutOfOrderSequence:
		return gap
	case ErrDeliveryTimeout:
		err := errorf(ErrDeliveryTimeout, "an earlier batch of the partition timed out").because(gap)
		err.isRetriable = true
		return err
	}
	return errorf(ErrBrokerNotReady, "an earlier batch of the partition was rejected: %s", gap.Message)
}

func (p *Producer) transmit(partition *outPartition, v *view, now time.Time) {
	leader := v.leader(partition.id)
	if leader == 0 {
		partition.lastError = errNoLeader
		p.warner.note(errNoLeader)
		return
	}
	l := p.linkTo(v, leader)
	if !l.isOpen {
		return // no attempt without a connection (rule 8)
	}
	var follows *int32
	for _, b := range partition.batches[:min(inFlightMax, len(partition.batches))] {
		if b.isDone {
			continue
		}
		if b.link == nil {
			isGrowing := b.columns != nil
			if partition.inFlight > 0 && (isGrowing || !partition.isKnown) {
				return
			}
			if isGrowing && p.isHeld(b, l, now) {
				return
			}
			partition.number(b, p.compression)
			p.attempts++
			b.link, b.attempt, l.sent[p.attempts] = l, p.attempts, b
			b.sentAt = now
			partition.inFlight++
			l.add(&pb.ProduceBatch{
				Id:        b.attempt,
				TopicId:   []byte(partition.id.topicID),
				Partition: partition.id.number,
				Batch:     b.data,
				Follows:   follows,
				KeyWriter: b.keyWriter,
				PlacedBy:  b.placedBy,
			})
			if len(l.request.Batches) == 1 {
				l.backpressure.sent(pendingRequest{b.attempt, now})
			}
		} else if b.link != l {
			return
		}
		follows = proto.Int32(b.sequence)
	}
}

// isHeld reports whether an open batch waits for the broker to catch up, and notes when to look again.
func (p *Producer) isHeld(b *outBatch, l *produceLink, now time.Time) bool {
	left := l.backpressure.holdsBatchFor(b, p.deliveryTimeout, now)
	if left == 0 || b.firstRecord <= p.flushedUpTo {
		return false
	}
	if p.heldFor == 0 || left < p.heldFor {
		p.heldFor = left
	}
	return true
}

func (p *Producer) newBatch(partition *outPartition, deadline time.Time) *outBatch {
	return &outBatch{
		columns: columnPool.Get().(*columns), done: make(chan struct{}), deadline: deadline,
		producer: p, partition: partition,
	}
}

// delayCause returns why the batch is not acknowledged, or nil. The caller does not hold the producer's lock.
func (b *outBatch) delayCause() error {
	b.producer.mu.Lock()
	defer b.producer.mu.Unlock()
	return b.producer.delayCauseOf(b.partition)
}

// seal encodes a batch that is open. It then takes no more records.
func (b *outBatch) seal(codec Compression) {
	if b.columns != nil {
		b.data = b.columns.encode(codec)
		b.columns.recycle()
		b.columns = nil
	}
}

// number seals a batch and gives it its place in the sequence, unless it has one.
func (o *outPartition) number(b *outBatch, codec Compression) {
	if b.isNumbered {
		return
	}
	if b.seal(codec); b.attempt != 0 {
		b.data = slices.Clone(b.data) // a stream may still read the bytes of an earlier attempt
	}
	b.isNumbered, b.sequence = true, o.sequence
	o.sequence = (o.sequence + int32(b.count)) & math.MaxInt32
	stamp(b.data, o.producerID, o.epoch, b.sequence)
}

func (l *produceLink) add(b *pb.ProduceBatch) {
	// The broker keeps its buffer for requests of this size, and makes a new one for each that is larger.
	if l.size+len(b.Batch) > batchBytes || len(l.request.GetBatches()) == requestBatchesMax {
		l.flush()
	}
	if l.request == nil {
		l.request = &pb.ProduceRequest{Acks: pb.Acks_ACKS_ALL}
	}
	l.request.Batches, l.size = append(l.request.Batches, b), l.size+len(b.Batch)
}

func (l *produceLink) flush() {
	if l.request != nil {
		l.send(l.request)
		l.request, l.size = nil, 0
	}
}

func (p *Producer) linkTo(v *view, broker uint32) *produceLink {
	if l := p.links[broker]; l != nil {
		return l
	}
	l := &produceLink{sent: map[uint64]*outBatch{}, waitsSince: time.Now()}
	receive := func(response *pb.ProduceResponse) {
		l.waitsSince = time.Now()
		l.hasAnswered = true
		for _, result := range response.Results {
			if b := l.sent[result.Id]; b != nil {
				l.backpressure.responded(result.Id, l.waitsSince, result.Error == nil)
				if result.Error == nil {
					b.partition.responseTime = l.waitsSince.Sub(b.sentAt)
				}
				p.answered(b, result)
			}
		}
	}
	l.link = openLink[pb.ProduceRequest](
		&p.linkOwner,
		v,
		broker,
		pb.ProduceService_Produce_FullMethodName,
		receive,
		func(err *Error) { p.linkEnded(l, err) },
	)
	p.links[broker] = l
	return l
}

func (p *Producer) linkEnded(l *produceLink, err *Error) {
	delete(p.links, l.broker)
	if !l.isOpen {
		p.avoid(l.broker, time.Now(), err)
	}
	for _, b := range l.sent {
		b.detach(true)
		b.partition.isDraining = true
	}
	v := p.client.view.Load()
	for partition := range p.busy {
		if v.leader(partition.id) != l.broker {
			continue
		}
		if isDenial(err) {
			p.failAll(partition, err)
		} else {
			p.retryLater(partition, err)
		}
	}
}

// detach ends the attempt that is under way, if there is one.
func (b *outBatch) detach(unknown bool) {
	if b.link != nil {
		delete(b.link.sent, b.attempt)
		if len(b.link.sent) == 0 {
			b.link.backpressure.pending = nil
		}
		b.partition.inFlight--
		b.link, b.unknown = nil, b.unknown || unknown
	}
}

func (p *Producer) answered(b *outBatch, result *pb.ProduceResult) {
	partition := b.partition
	if result.Error == nil {
		b.detach(false)
		b.ack = Ack{Topic: partition.topic, Partition: int(partition.id.number), Offset: result.BaseOffset}
		partition.isKnown, partition.failures, partition.lastError = true, 0, nil
		p.warner.clear()
		p.finish(partition, b, nil)
		return
	}
	err := errorOf(result.Error)
	b.detach(err.unknown && err.Code != ErrOutOfOrderSequence)
	b.unknown = b.unknown && err.Code != ErrTopicGrown // which is final for all attempts
	first := slices.IndexFunc(partition.batches, func(other *outBatch) bool { return !other.isDone })
	switch {
	case b != partition.batches[first] || (err.Code == ErrOutOfOrderSequence && partition.isDraining):
		partition.isDraining = true // it is sent again once the earlier ones have their answers
	case err.Code == ErrOutOfOrderSequence:
		partition.gap = err // the partition has lost earlier batches
		p.retryLater(partition, err)
	case p.split(partition, b, err):
	case err.Retriable() || isBehind(err):
		p.retryLater(partition, err)
	default:
		p.finish(partition, b, err)
	}
}

func (p *Producer) retryLater(partition *outPartition, err *Error) {
	if !partition.isDraining {
		partition.backOff()
	}
	partition.isDraining, partition.lastError = true, err.withOutcome(false)
	p.warner.note(err)
}

// split replaces a refused batch by smaller ones if some of its records may be taken (rule 19).
func (p *Producer) split(partition *outPartition, b *outBatch, err *Error) bool {
	if b.unknown || b.count == 1 {
		return false
	}
	isBad, most := positionsIn(err.Facts["positions"], b.count), (b.count+1)/2
	switch depth := int(err.number("depth")); {
	case (err.Code == ErrInvalidRecord || err.Code == ErrQueueFull) && slices.Contains(isBad, true):
		most = b.count
	case err.Code == ErrQueueFull && b.count > depth/2:
		most = max(1, depth/2)
	case err.Code != ErrInvalidRecord && err.Code != ErrRecordTooLarge:
		return false
	}
	decoded, _, damage := decodeBatch(b.data)
	if damage != nil {
		return false
	}
	for start, end := 0, 0; start < b.count; start = end {
		part := p.newBatch(partition, b.deadline)
		part.patience, part.keyWriter = pinned, b.keyWriter
		part.firstRecord, part.placedBy = b.firstRecord, b.placedBy
		for ; end < b.count && end-start < most && isBad[end] == isBad[start]; end++ {
			r := &decoded.records[end]
			if _, isChosen := slices.BinarySearch(b.chosen, end); isChosen {
				part.chosen = append(part.chosen, end-start)
			}
			part.columns.add(r, r.Timestamp.UnixMilli())
			part.size += r.size()
		}
		part.count, part.enqueued = end-start, b.enqueued[start:end]
		part.seal(p.compression)
		if b.parts = append(b.parts, part); isBad[start] {
			p.finish(partition, part, err)
		}
	}
	at := slices.Index(partition.batches, b)
	partition.batches = slices.Replace(partition.batches, at, at+1, b.parts...)
	partition.gap = cmp.Or(partition.gap, err)
	partition.isDraining, b.isDone, b.data = true, true, nil
	close(b.done)
	return true
}

// positionsIn parses indexes such as "0-4,7". The text may be cut off.
func positionsIn(text string, count int) []bool {
	named := make([]bool, count)
	for part := range strings.SplitSeq(text, ",") {
		from, to, isRange := strings.Cut(part, "-")
		if !isRange {
			to = from
		}
		first, err := strconv.Atoi(from)
		last, other := strconv.Atoi(to)
		for i := first; err == nil && other == nil && i <= min(last, count-1); i++ {
			named[i] = true
		}
	}
	return named
}

// finish gives a batch its outcome, unless it has one.
func (p *Producer) finish(partition *outPartition, b *outBatch, err *Error) {
	if b.isDone {
		return
	}
	if err != nil {
		b.detach(true)
		b.err = err.withOutcome(b.unknown)
		if b.isNumbered {
			partition.gap, partition.isDraining = cmp.Or(partition.gap, err), true
		}
		for _, isEnqueued := range b.enqueued {
			if isEnqueued {
				if p.failed++; p.failed == p.reported+1 {
					p.firstError = b.err
				}
			}
		}
	}
	b.isDone, b.data, b.columns, b.enqueued = true, nil, nil, nil
	p.buffered -= b.size
	partition.buffered -= b.size
	close(b.done)
	p.progress.notify()
}

func (p *Producer) failAll(partition *outPartition, err *Error) {
	for _, b := range partition.batches {
		p.finish(partition, b, err)
	}
}
