package millpond

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"millpond.invalid/millpond/internal/pb"
)

const batchBytes = 1 << 20 // a batch is full at this size; a larger record goes alone

// Producer writes records in batches. Its retries write no record twice, and keep the order within a
// partition. A record is acknowledged when all in-sync replicas have it. All goroutines may share a producer.
type Producer struct {
	linkOwner
	compression     Compression
	bufferBytes     int
	deliveryTimeout time.Duration
	close           func() error
	schedulers      [coordinators]chan *scheduler
	recent          atomic.Pointer[target]

	isClosed      bool
	buffered      int
	line          []*int // the callers that wait for room, so that small records do not starve a large one
	progress      broadcast
	topics        map[string]*outTopic // by id
	busy          map[*outPartition]bool
	links         map[uint32]*produceLink
	avoided       map[uint32]avoidance // by broker
	reconnectedAt time.Time            // to the avoided brokers
	attempts      uint64
	records       uint64 // how many it has taken, which numbers them
	failed        int    // records of Enqueue
	reported      int    // how many of them a Flush has told of
	firstError    *Error // of the latest ones that were not yet reported

	flushedUpTo uint64        // backpressure does not hold back records up to this number
	heldFor     time.Duration // until backpressure releases a batch; 0 if it holds none
	holdTimer   *time.Timer
}

// target is what one view says about writing to a topic. Looking that up would cost more than copying a
// record, so the producer keeps the most recent one.
type target struct {
	view                          *view
	topic                         *pb.Topic
	keyHash                       string
	contentBytesMax, bodyBytesMax int // of a record, and of a batch
	isCompacted                   bool
	out                           *outTopic // the producer's lock guards it
}

func newTarget(v *view, topic *pb.Topic) *target {
	allowed, unset := strconv.Atoi(topic.Config["record_bytes_max"])
	if unset != nil {
		allowed = bodyBytesMax
	}
	policy := topic.Config["cleanup_policy"]
	return &target{
		view: v, topic: topic, keyHash: topic.Config["key_hash"], contentBytesMax: allowed,
		bodyBytesMax: min(cmp.Or(v.batchBytesMax, bodyBytesMax), bodyBytesMax) - bodyStart,
		isCompacted:  policy == "both" || strings.HasPrefix(policy, "compact"),
	}
}

func (p *Producer) target(ctx context.Context, name string) (*target, error) {
	v := p.client.view.Load() // before the topic, so that the target is no older than its view
	if to := p.recent.Load(); to != nil && to.view == v && to.topic.Name == name {
		return to, nil
	}
	topic, err := p.client.topic(ctx, name)
	if err != nil {
		return nil, err
	}
	to := newTarget(v, topic)
	p.recent.Store(to)
	return to, nil
}

// outTopic has a topic's partitions, and the one that takes records without a key now.
type outTopic struct {
	partitions []*outPartition
	turn       int
	checked    *view         // by which turn was chosen
	slowAbove  time.Duration // a partition with a longer response time is slow; updated once per round
}

// slowThreshold returns the response time above which a partition is clearly slower than the average one.
func (o *outTopic) slowThreshold() time.Duration {
	var sum, timed time.Duration
	for _, partition := range o.partitions {
		if partition.responseTime > 0 {
			sum += partition.responseTime
			timed++
		}
	}
	return sum/max(timed, 1)*5/4 + time.Millisecond
}

// A ProducerOption configures a [Producer].
type ProducerOption func(*Producer)

// Compress sets the codec of batches. The default is [NoCompression].
func Compress(codec Compression) ProducerOption { return func(p *Producer) { p.compression = codec } }

// BufferBytes bounds the records that are not yet acknowledged. The default is 32 MiB.
func BufferBytes(size int) ProducerOption { return func(p *Producer) { p.bufferBytes = size } }

// DeliveryTimeout limits how long a record is retried. The default is two minutes.
func DeliveryTimeout(timeout time.Duration) ProducerOption {
	return func(p *Producer) { p.deliveryTimeout = timeout }
}

// NewProducer returns a producer for any topics.
func (c *Client) NewProducer(options ...ProducerOption) (*Producer, error) {
	p := &Producer{
		bufferBytes: 32 << 20, deliveryTimeout: 2 * time.Minute, topics: map[string]*outTopic{},
		busy: map[*outPartition]bool{}, links: map[uint32]*produceLink{}, avoided: map[uint32]avoidance{},
	}
	for _, option := range options {
		option(p)
	}
	if !slices.Contains([]Compression{NoCompression, Gzip, LZ4, Zstd}, p.compression) {
		return nil, errorf(ErrInvalidConfig, "there is no codec %d", p.compression)
	}
	if p.bufferBytes <= 0 || p.deliveryTimeout <= 0 {
		return nil, errorf(ErrInvalidConfig, "BufferBytes and DeliveryTimeout must be greater than 0")
	}
	for i := range p.schedulers {
		p.schedulers[i] = make(chan *scheduler, 1)
		p.schedulers[i] <- &scheduler{producerID: newProducerID()}
	}
	p.init(c, "a producer's records are not taken")
	p.goroutines.Go(func() { p.loop(p.step) })
	shutDown := sync.OnceValue(p.shutDown)
	disown, err := c.own(stageProducers, shutDown)
	if err != nil {
		p.end()
		return nil, err
	}
	p.close = func() error {
		defer disown()
		return shutDown()
	}
	return p, nil
}

func newProducerID() int64 { return rand.Int64N(1 << 62) } // rule 16

// A SendOption says where or when a record or a job goes.
type SendOption func(*sending)

type sending struct {
	partition  *int
	priority   Priority
	delay      time.Duration
	scheduleID string
	jobID      *string
	debounce   *time.Duration
	keepsJob   bool
	isJob      bool // any partition will do, in any order, although it has a key
}

// ToPartition takes the place of the partition that the key or the producer would choose.
func ToPartition(number int) SendOption { return func(s *sending) { s.partition = &number } }

// AtPriority sends a message of a work queue with another priority than [Normal].
func AtPriority(priority Priority) SendOption { return func(s *sending) { s.priority = priority } }

// After has the brokers keep the record, and produce it once when the delay has passed. Such a record takes
// neither a Timestamp nor [ToPartition], and Enqueue waits until it is stored. A delay of 0 or less is none.
func After(delay time.Duration) SendOption { return func(s *sending) { s.delay = delay } }

func sendingOf(options []SendOption) sending {
	if len(options) == 0 { // without the allocation below
		return sending{}
	}
	var s sending
	for _, option := range options {
		option(&s)
	}
	return s
}

// Ack says where a record is. For a delayed one, Partition and Offset are -1, and ScheduledID names it.
type Ack struct {
	Topic       string
	Partition   int
	Offset      int64
	ScheduledID string
}

// Delivery is the outcome of an enqueued record.
type Delivery struct {
	batch *outBatch
	index int
}

// Wait returns when the record is acknowledged or has failed, at the latest after [DeliveryTimeout]. The end
// of the context does not take the record back, so its error matches [ErrOutcomeUnknown].
func (d Delivery) Wait(ctx context.Context) (Ack, error) {
	if d.batch == nil {
		return Ack{}, errorf(ErrInvalidRequest, "the record was not enqueued")
	}
	select {
	case <-d.batch.done:
	default:
		select {
		case <-d.batch.done:
		case <-ctx.Done():
			return Ack{}, timedOut(ctx, "the delivery", d.batch.delayCause()).withOutcome(true)
		}
	}
	if d.batch.places != nil {
		return d.batch.places[d.index].Wait(ctx)
	}
	for _, part := range d.batch.parts {
		if d.index < part.count {
			return Delivery{part, d.index}.Wait(ctx)
		}
		d.index -= part.count
	}
	if d.batch.err != nil {
		return Ack{}, d.batch.err
	}
	ack := d.batch.ack
	ack.Offset += int64(d.index)
	return ack, nil
}

// Send writes a record and waits for its acknowledgement. Concurrent calls share batches.
func (p *Producer) Send(ctx context.Context, record Record, options ...SendOption) (Ack, error) {
	delivery, err := p.put(ctx, &record, sendingOf(options), false)
	if err != nil {
		return Ack{}, err
	}
	return delivery.Wait(ctx)
}

// Enqueue copies a record to the buffer, and waits only for room there. Its [Delivery] or [Producer.Flush]
// tells what became of it.
//
// If it finds no room in time, it returns [ErrBufferFull]. Records without a key avoid a broker that does not
// answer. Records with a key or a chosen partition wait for their broker, and can fill the buffer meanwhile.
func (p *Producer) Enqueue(ctx context.Context, record Record, options ...SendOption) (Delivery, error) {
	return p.put(ctx, &record, sendingOf(options), true)
}

func (p *Producer) put(ctx context.Context, r *Record, s sending, isEnqueued bool) (Delivery, error) {
	if ctx.Err() != nil {
		return Delivery{}, timedOut(ctx, "sending", nil)
	}
	to, err := p.target(ctx, r.Topic)
	if err != nil {
		return Delivery{}, err
	}
	size, owner := r.size(), to.topic
	if err := to.check(r, size, s, min(to.bodyBytesMax, p.bufferBytes)); err != nil {
		return Delivery{}, err
	}
	if s.priority != "" && s.priority != Normal {
		topic, err := p.client.priorityTopic(ctx, owner, s.priority)
		if err != nil {
			return Delivery{}, err
		}
		to = newTarget(p.client.view.Load(), topic)
	}
	if s.delay > 0 {
		return p.schedule(ctx, owner, r, s)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.awaitRoom(ctx, size); err != nil {
		return Delivery{}, err
	}
	fullAt := min(to.bodyBytesMax, batchBytes) - size
	partition, err := p.choose(to, r.Key, s)
	if err != nil {
		return Delivery{}, err
	}
	b := partition.openBatch()
	placedBy := uint32(len(to.topic.Partitions))
	if b == nil || b.size > fullAt || b.placedBy != placedBy {
		if b != nil {
			b.seal(p.compression)
		}
		b = p.newBatch(partition, time.Now().Add(p.deliveryTimeout))
		b.firstRecord, b.placedBy = p.records+1, placedBy
		partition.batches, p.busy[partition] = append(partition.batches, b), true
		p.wake.raise()
	}
	if r.Timestamp.IsZero() {
		r.Timestamp = time.Now()
	}
	b.columns.add(r, r.Timestamp.UnixMilli())
	b.count, b.size, p.buffered = b.count+1, b.size+size, p.buffered+size
	partition.buffered += size
	p.records++
	b.lastRecord = p.records
	partition.lastRecord = p.records
	if r.Key != nil && s.partition == nil && !s.isJob {
		b.keyWriter = pb.KeyWriter_KEY_WRITER_SDK
	} else if r.Key != nil {
		b.chosen = append(b.chosen, b.count-1)
	}
	b.patience = max(b.patience, patienceOf(r, s))
	if b.enqueued = append(b.enqueued, isEnqueued); b.size > fullAt {
		b.seal(p.compression)
		p.wake.raise()
	}
	return Delivery{b, b.count - 1}, nil
}

func (to *target) check(r *Record, size int, s sending, limit int) error {
	content := size - recordOverhead - headerOverhead*len(r.Headers)
	switch {
	case content > to.contentBytesMax:
		return errorf(ErrRecordTooLarge, "a record of %d bytes; topic %q allows %d",
			content, r.Topic, to.contentBytesMax)
	case size > limit:
		return errorf(ErrRecordTooLarge, "a record of %d bytes; %d are allowed", size, limit)
	case s.priority != "" && s.priority.isUnknown():
		return s.priority.refusal()
	case s.jobID != nil || s.debounce != nil || s.keepsJob:
		return errorf(ErrInvalidRequest, "JobID, KeepExisting and Debounce apply to jobs, and not to records")
	case s.delay > 0 && (s.partition != nil || !r.Timestamp.IsZero()):
		return errorf(ErrInvalidRequest, "a delayed record takes neither a partition nor a timestamp")
	case slices.ContainsFunc(r.Headers, func(h Header) bool { return !utf8.ValidString(h.Name) }):
		return errorf(ErrInvalidRecord, "the name of a header is not UTF-8")
	case !r.Timestamp.IsZero() && (r.Timestamp.Year() < 0 || r.Timestamp.Year() > 9999):
		return errorf(ErrInvalidRecord, "the timestamp %v is out of range", r.Timestamp)
	case r.Key == nil && to.isCompacted:
		return errorf(ErrInvalidRecord, "topic %q is compacted, so its records need a key", r.Topic)
	}
	return nil
}

func (p *Producer) awaitRoom(ctx context.Context, size int) error {
	if len(p.line) > 0 || p.buffered+size > p.bufferBytes {
		ctx, cancel := p.client.limited(ctx)
		defer cancel()
		place := new(int)
		p.line = append(p.line, place)
		defer func() {
			p.line = slices.DeleteFunc(p.line, func(other *int) bool { return other == place })
			p.progress.notify()
		}()
		for !p.isClosed && (p.line[0] != place || p.buffered+size > p.bufferBytes) {
			if !p.progress.wait(ctx, &p.mu) {
				full := errorf(ErrBufferFull, "the buffer of %d bytes has no room", p.bufferBytes)
				return full.because(errors.Join(ctx.Err(), p.delayCauseOfOldest()))
			}
		}
	}
	if p.isClosed {
		return errorf(ErrClientClosed, "the producer is closed")
	}
	return nil
}

// outTopic returns a topic with all its partitions. It forgets deleted topics when it meets a new one.
func (p *Producer) outTopic(v *view, topic *pb.Topic) *outTopic {
	count, out := len(topic.Partitions), p.topics[string(topic.TopicId)]
	if out == nil {
		for id := range p.topics {
			if v.byID[id] == nil && p.client.view.Load().byID[id] == nil {
				delete(p.topics, id)
			}
		}
		out = &outTopic{turn: rand.N(count)}
		p.topics[string(topic.TopicId)] = out
	}
	for n := len(out.partitions); n < count; n++ {
		out.partitions = append(out.partitions,
			&outPartition{id: idOf(topic, n), topic: topic.Name, producerID: newProducerID()})
	}
	return out
}

// choose returns a record's partition. Those without a key fill a batch, and go on to the next partition
// whose leader takes records.
func (p *Producer) choose(to *target, key []byte, s sending) (*outPartition, error) {
	chosen := s.partition
	v, topic, count := to.view, to.topic, len(to.topic.Partitions)
	if to.out == nil {
		to.out = p.outTopic(v, topic)
	}
	out := to.out
	switch {
	case chosen != nil && (*chosen < 0 || *chosen >= count):
		return nil, errorf(ErrUnknownPartition, "topic %q has no partition %d", topic.Name, *chosen)
	case chosen != nil:
		return out.partitions[*chosen], nil
	case key != nil:
		number, err := partitionFor(to.keyHash, key, count)
		if err != nil {
			return nil, err
		}
		if !s.isJob || p.takesRecords(v, out.partitions[number]) {
			return out.partitions[number], nil
		}
	}
	return p.anyPartition(v, out), nil
}

// anyPartition returns the partition whose turn it is. One that holds more than its share of the buffer is
// passed over, so that a broker which has just fallen silent cannot fill the buffer before it is avoided.
// A turn lasts until the open batch is sent. That takes longest on a slow broker, so a slow partition gets
// only one record per turn.
func (p *Producer) anyPartition(v *view, out *outTopic) *outPartition {
	count := len(out.partitions)
	share := p.bufferBytes / count
	now := out.partitions[out.turn]
	mayStay := now.openBatch() != nil && now.failures == 0 && now.buffered < share
	isSlow := now.responseTime > out.slowAbove
	if mayStay && !isSlow && out.checked == v && (len(p.avoided) == 0 || p.takesRecords(v, now)) {
		return now
	}
	out.checked = v
	first := out.turn + 1
	for step := range count {
		number := (first + step) % count
		if number == 0 {
			out.slowAbove = out.slowThreshold()
		}
		if !p.takesRecords(v, out.partitions[number]) {
			continue
		}
		out.turn = number
		if out.partitions[number].buffered < share {
			break
		}
	}
	return out.partitions[out.turn]
}

// Flush waits for the records that were enqueued before it, at most for [DeliveryTimeout]. It returns
// [ErrDeliveryFailed] around the first error if any have failed that no Flush had reported when this one
// began.
func (p *Producer) Flush(ctx context.Context) error {
	p.mu.Lock()
	reported := p.reported
	p.flushedUpTo = p.records
	p.wake.raise()
	var waiting []*outBatch
	for partition := range p.busy {
		waiting = append(waiting, partition.batches...)
	}
	p.mu.Unlock()
	for i := 0; i < len(waiting); i++ {
		select {
		case <-waiting[i].done:
			waiting = append(waiting, waiting[i].parts...)
		case <-ctx.Done():
			return timedOut(ctx, "flushing", waiting[i].delayCause()).withOutcome(true)
		}
	}
	return p.failuresAfter(reported)
}

func (p *Producer) failuresAfter(reported int) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.reported = p.failed; p.failed == reported {
		return nil
	}
	err := errorf(ErrDeliveryFailed, "%d enqueued records were not delivered", p.failed-reported)
	return err.because(p.firstError).withOutcome(true) // the others were written
}

// Close delivers what is buffered, within the client's timeout, and reports failures as Flush does.
func (p *Producer) Close() error { return p.close() }

func (p *Producer) shutDown() error {
	ctx, cancel := p.client.limited(context.Background())
	defer cancel()
	p.mu.Lock()
	reported := p.reported
	p.isClosed = true
	p.progress.notify()
	for p.buffered > 0 && p.progress.wait(ctx, &p.mu) {
	}
	for partition := range p.busy {
		p.failAll(
			partition,
			errorf(ErrClientClosed, "the producer was closed before the record was acknowledged"),
		)
	}
	p.mu.Unlock()
	p.end()
	return p.failuresAfter(reported)
}
