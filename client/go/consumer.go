package millpond

import (
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// Consumer reads topics with all their priorities, alone or as a member of a group. One goroutine reads
// from it; any may close it.
//
// The record that was returned last is in hand. It counts as finished when the next one is asked for, or
// [Consumer.Commit] is called. So a record whose loop ends with break, return or a panic comes to the group
// again.
type Consumer struct {
	linkOwner
	topics    []string
	group     string
	isManual  bool
	skipsGaps bool
	session   time.Duration
	start     start
	close     func() error

	err      *Error // it ends the reading for good
	progress broadcast
	cursors  map[partitionID]*cursor
	links    map[uint32]*fetchLink
	handles  uint32
	followed *view
	fetched  []chunk // bounded by the credit of the links
	current  opened
	inHand   *cursor
	before   position // of inHand, before its record
	member   *member
	missed   map[partitionID]bool // where records were read that can no longer be committed
	readOn   bool                 // a record was returned since the last of those was lost

	parentsCheckedAt time.Time
	parentOffsets    map[partitionID]int64 // as of that check
}

type position struct {
	offset int64
	epoch  int32 // of a leader whose log had the records before offset (rule 3); -1: unknown
}

// cursor is where the consumer stands in a partition.
type cursor struct {
	id    partitionID
	topic string
	position
	isPlaced   bool // it has a position
	isReady    bool // it may be read: a group has stored where it began (rule G10)
	isFloating bool // it begins wherever the log does, so deleted records before it are no gap
	isRevoked  bool
	isGone     bool
	wasRead    bool     // a record was returned since the last mark
	marked     position // what is to be committed
	committed  position
	resetID    uint64 // the group's latest reset when the cursor was placed
	link       *fetchLink
	handle     uint32
	isSuspect  bool // a batch at this offset was damaged once

	finishedAncestors map[ancestor]bool // those that checkParents has found to be
	retrying
}

type start struct {
	atEnd  bool
	offset *int64
	timeMs *int64
}

// A ConsumerOption configures a [Consumer].
type ConsumerOption func(*Consumer)

// InGroup shares the partitions with the group's other members, in any language, and continues from its
// committed offsets. Finished records are committed every second, before a partition moves, and at Close.
func InGroup(name string) ConsumerOption {
	return func(c *Consumer) { c.group, c.member = name, &member{ends: map[partitionID]position{}} }
}

// ManualCommit leaves all commits to [Consumer.Commit].
func ManualCommit() ConsumerOption { return func(c *Consumer) { c.isManual = true } }

// SkipDeleted logs a warning and continues if retention has deleted unread records. Without it,
// [Consumer.Next] returns [ErrOffsetOutOfRange]. Records that an operator has trimmed are always skipped.
func SkipDeleted() ConsumerOption { return func(c *Consumer) { c.skipsGaps = true } }

// SessionTimeout is the silence after which the group gives a member's partitions away. The default is 10 s.
func SessionTimeout(timeout time.Duration) ConsumerOption {
	return func(c *Consumer) { c.session = timeout }
}

// FromEnd begins with the records that come from now on. Like [FromOffset] and [FromTime], it applies where a
// group has no offset yet. The default is the beginning.
func FromEnd() ConsumerOption { return func(c *Consumer) { c.start = start{atEnd: true} } }

// FromOffset begins at this offset in each partition.
//
// If the partition has lost records since the offset was stored, it may skip the new records in their place.
// So may a group's offset that a Kafka client has committed without a leader epoch. Past the end of the
// partition, [Consumer.Next] returns [ErrOffsetOutOfRange].
func FromOffset(offset int64) ConsumerOption {
	return func(c *Consumer) { c.start = start{offset: &offset} }
}

// FromTime begins with the first record at or after this time.
func FromTime(t time.Time) ConsumerOption {
	ms := t.UnixMilli()
	return func(c *Consumer) { c.start = start{timeMs: &ms} }
}

// NewConsumer returns once the consumer knows where it begins, or has joined its group. The context limits
// only this call.
func (c *Client) NewConsumer(
	ctx context.Context,
	topics []string,
	options ...ConsumerOption,
) (*Consumer, error) {
	k := &Consumer{
		topics:  slices.Clone(topics),
		cursors: map[partitionID]*cursor{},
		links:   map[uint32]*fetchLink{},
		missed:  map[partitionID]bool{},
	}
	for _, option := range options {
		option(k)
	}
	if err := k.check(); err != nil {
		return nil, err
	}
	ctx, cancel := c.limited(ctx)
	defer cancel()
	k.client = c
	for _, name := range topics {
		if _, err := c.topic(ctx, name); err != nil {
			return nil, err
		}
	}
	v := c.view.Load()
	for _, name := range v.withPriorities(topics) {
		for n := 0; (k.member == nil || k.start.atEnd) && n < len(v.topics[name].GetPartitions()); n++ {
			id := idOf(v.topics[name], n)
			at, err := k.beginning(ctx, id)
			if err != nil {
				return nil, err
			}
			if k.member == nil {
				k.cursors[id] = &cursor{id: id, position: at, isReady: true, isFloating: k.start == start{}}
			} else {
				k.member.ends[id] = at
			}
		}
	}
	k.init(c, "a consumer gets no records")
	k.goroutines.Go(func() { k.loop(k.step) })
	if k.member != nil {
		k.member.begin(k)
	} else {
		k.goroutines.Go(k.watchParents)
	}
	shutDown := sync.OnceValue(k.shutDown)
	disown, err := c.own(stageConsumers, shutDown)
	if err == nil && k.member != nil {
		if err = k.member.awaitJoined(ctx); err != nil {
			disown()
		}
	}
	if err != nil {
		k.end()
		return nil, err
	}
	k.close = func() error {
		defer disown()
		return shutDown()
	}
	return k, nil
}

func (k *Consumer) check() error {
	switch {
	case len(k.topics) == 0:
		return errorf(ErrInvalidConfig, "a consumer needs a topic")
	case k.start.offset != nil && *k.start.offset < 0:
		return errorf(ErrInvalidConfig, "an offset cannot be negative")
	case k.member == nil && (k.isManual || k.session != 0):
		return errorf(ErrInvalidConfig, "ManualCommit and SessionTimeout need InGroup")
	case k.session != 0 && (k.session < time.Second || k.session > time.Hour):
		return errorf(ErrInvalidConfig, "SessionTimeout must be from a second to an hour, not %v", k.session)
	case k.member != nil:
		return checkName(ErrInvalidGroupName, k.group)
	}
	return nil
}

// beginning returns where a partition without a committed offset is read from.
func (k *Consumer) beginning(ctx context.Context, id partitionID) (position, error) {
	log, err := k.askLeader(ctx, id, &pb.OffsetQuery{Timestamp: k.start.timeMs})
	if err != nil {
		return position{epoch: -1}, err
	}
	return k.start.in(log), nil
}

// withoutForeignEpoch replaces a leader epoch that the partition has never had, as a Kafka client can commit
// it. The leader would refuse such a position for ever (rule 3).
//
// The client's view may only be behind, so the leader is asked, which confirms that it leads (rule 49).
func (k *Consumer) withoutForeignEpoch(ctx context.Context, id partitionID, at position) (position, error) {
	if !k.isAheadOfView(id, at) {
		return at, nil
	}
	log, err := k.askLeader(ctx, id, &pb.OffsetQuery{Uncommitted: true})
	if err != nil || !k.isAheadOfView(id, at) {
		return at, err
	}
	return start{offset: &at.offset}.in(log), nil
}

// isAheadOfView says whether a position has a later leader epoch than the client has heard of.
func (k *Consumer) isAheadOfView(id partitionID, at position) bool {
	return at.epoch > k.client.view.Load().partition(id).GetLeaderEpoch()
}

// askLeader completes a query with the partition, and returns its leader's answer.
func (k *Consumer) askLeader(
	ctx context.Context,
	id partitionID,
	query *pb.OffsetQuery,
) (*pb.PartitionOffsets, error) {
	query.TopicId = []byte(id.topicID)
	query.Partition = id.number
	log := &pb.PartitionOffsets{}
	err := k.client.callLeader(
		ctx,
		"asking for offsets",
		id,
		func(ctx context.Context, c *grpc.ClientConn) error {
			request := &pb.ListOffsetsRequest{Queries: []*pb.OffsetQuery{query}}
			response, err := pb.NewOffsetServiceClient(c).ListOffsets(ctx, request)
			for _, found := range response.GetOffsets() {
				if found.Error != nil {
					return errorOf(found.Error)
				}
				log = found
			}
			return err
		},
	)
	return log, err
}

// in returns the position at which this start lies in a log.
func (s start) in(log *pb.PartitionOffsets) position {
	at := position{log.LogStart, -1}
	switch {
	case s.offset != nil:
		at.offset = *s.offset
	case log.Offset != nil:
		at.offset = *log.Offset
	case s.atEnd || s.timeMs != nil:
		at.offset = log.HighWatermark
	}
	// The epoch at the high watermark is valid for every offset up to it.
	if epoch, isKnown := log.Epochs[log.HighWatermark]; isKnown && at.offset <= log.HighWatermark {
		at.epoch = epoch
	}
	return at
}

// Records yields records until the context ends or the consumer is closed. An error is the last thing that it
// yields. The caller may keep the records.
func (k *Consumer) Records(ctx context.Context) iter.Seq2[*Record, error] {
	return func(yield func(*Record, error) bool) {
		for {
			record, err := k.Next(ctx)
			if err != nil && (err == ctx.Err() || asError(err).Code == ErrClientClosed) {
				return
			}
			if !yield(record, err) || err != nil {
				return
			}
		}
	}
}

// Next waits for one record. When the context ends, it returns that context's error.
func (k *Consumer) Next(ctx context.Context) (*Record, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.err == nil {
		k.finishInHand()
	}
	for {
		if k.err != nil {
			return nil, k.err
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if k.member == nil || k.member.isAlive() {
			if record := k.take(); record != nil {
				k.readOn = true
				return record, nil
			}
		}
		if k.err == nil {
			k.progress.wait(ctx, &k.mu)
		}
	}
}

func (k *Consumer) finishInHand() {
	if k.inHand != nil && k.inHand.isRevoked {
		k.member.wake.raise()
	}
	k.inHand = nil
}

// finished returns the position behind the finished records of a partition.
func (k *Consumer) finished(c *cursor) position {
	if c == k.inHand && k.before.offset <= c.offset {
		return k.before
	}
	return c.position
}

// Commit stores the position behind all records that were returned, and waits until that is durable. After
// [ErrCommitFenced], some of them go to another member again; the others are committed, and reading can go
// on.
func (k *Consumer) Commit(ctx context.Context) error {
	if k.member == nil {
		return errorf(ErrInvalidRequest, "only a consumer with InGroup can commit")
	}
	ctx, cancel := k.client.limited(ctx)
	defer cancel()
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.err != nil {
		return k.err
	}
	k.finishInHand()
	k.mark()
	return k.awaitCommit(ctx)
}

// mark has the member commit what is finished.
func (k *Consumer) mark() {
	for _, c := range k.cursors {
		if c.isReady {
			c.marked, c.wasRead = k.finished(c), false
		}
	}
}

func (k *Consumer) awaitCommit(ctx context.Context) error {
	k.member.wake.raise()
	var open []*cursor
	for _, c := range k.cursors {
		if c.isReady {
			open = append(open, c)
		}
	}
	isFenced := false
	for _, c := range open {
		for c.marked != c.committed && !c.isGone {
			if k.member.refusal != nil {
				return k.member.refusal
			}
			if !k.progress.wait(ctx, &k.mu) {
				return timedOut(ctx, "committing", k.member.lastError).withOutcome(true)
			}
		}
		isFenced = isFenced || c.marked != c.committed
	}
	if isFenced || len(k.missed) > 0 {
		clear(k.missed)
		return errorf(
			ErrCommitFenced,
			"partitions went to another member of group %q before the commit",
			k.group,
		)
	}
	return nil
}

// drop forgets a partition.
func (k *Consumer) drop(c *cursor) {
	k.unsubscribe(c)
	if k.member != nil && c.isReady && c.position != c.committed && (c.wasRead || c.marked != c.committed) {
		k.missed[c.id], k.readOn = true, false
	}
	c.isGone = true
	delete(k.cursors, c.id)
	k.leaveChildren(c)
	k.progress.notify()
}

func (k *Consumer) fail(err *Error) {
	if k.err == nil {
		k.err = err
	}
	k.progress.notify()
}

// Close commits what is finished, unless commits are manual, and leaves the group. It returns
// [ErrCommitFenced] if partitions with uncommitted records were lost since the last record was returned.
func (k *Consumer) Close() error { return k.close() }

func (k *Consumer) shutDown() (err error) {
	defer k.end()
	ctx, cancel := k.client.limited(context.Background())
	defer cancel()
	k.mu.Lock()
	defer k.mu.Unlock()
	k.err = errorf(ErrClientClosed, "the consumer is closed")
	k.progress.notify()
	if k.member == nil {
		return nil
	}
	if k.readOn {
		clear(k.missed) // that may have been days ago
	}
	if !k.isManual {
		k.mark()
		err = k.awaitCommit(ctx)
	}
	k.member.leave(ctx)
	return err
}
