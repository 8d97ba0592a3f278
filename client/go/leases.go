package millpond

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"sort"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

const (
	creditMax     = 10_000   // brokers ignore more
	readyBytesMax = 12 << 20 // what the streams together may bring with one grant each
	fairAheadMax  = 16       // a new key's first message waits behind these (rule Q19)
	ahead         = 0.2      // messages are prefetched for so many seconds
	keptSeconds   = 3        // and given back if they would wait longer than this
	stallAfter    = time.Second
	gather        = 20 * time.Millisecond
	// Messages may begin for this long after the sending of their subscription, or of a ping that the broker
	// has answered. The stream may break right after that, which leaves five seconds (rule Q2).
	confirmedFor = 4500 * time.Millisecond
)

// workPartition is a partition that a worker takes messages from.
type workPartition struct {
	id                     partitionID
	topic                  string
	tier                   int // an index into priorities
	isRedriven, hasLetters bool
	link                   *workLink
	handle                 uint64
	confirmedAt            time.Time  // see confirmedFor
	records                [][]Record // of the batches that came last
	damage                 *Error     // why some of those could not be read
	outcomes               []outcome
	sent                   map[uint64]outcome // by number, until they are durable
	retrying
}

// workLink is the stream for one priority to one broker, since credit belongs to a stream.
type workLink struct {
	*link[pb.WorkRequest, pb.WorkResponse]
	tier       int
	partitions map[uint64]*workPartition // by handle
	awaited    map[uint64]*workPartition // by the number of a settlement
	starts     []*pb.WorkStart
	pings      map[uint64]time.Time // when those without a pong were sent
	pingedAt   time.Time
	delayed    []*pb.WorkResponse // see due
	credit     int
	ready      []*job
	readyBytes int
	turn       float64
	isFair     bool
}

func (w *worker) step(v *view, now time.Time) time.Duration {
	if w.isDone {
		return 0
	}
	if w.planned != v {
		w.plan(v)
	}
	for _, p := range w.partitions {
		leader := v.leader(p.id)
		switch {
		case p.link != nil && leader != 0 && leader != p.link.broker && v.isFenced(p.link.broker):
			p.link.cancel() // a broker that runs ends the subscription itself
		case p.link != nil || now.Before(p.retryAt):
		case leader == 0:
			w.warner.note(errNoLeader)
		default:
			w.subscribe(v, p)
		}
	}
	w.abandonOverdue(now)
	w.keepPace(now)
	for _, l := range w.links {
		request := &pb.WorkRequest{Start: l.starts}
		if l.pingIfDue(now) != 0 || isOutdated(l.pingedAt, now) {
			w.numbers++
			request.Ping, l.pings[w.numbers], l.pingedAt = w.numbers, now, now
		}
		w.grant(l, request)
		for _, p := range l.partitions {
			w.report(p, request)
		}
		if len(request.Start)+len(request.Settlements) > 0 || request.Ping != 0 || request.Credit > 0 ||
			request.Revoke {
			l.send(request)
			l.starts = nil
		}
	}
	w.progress.notify()
	if slices.ContainsFunc(w.links, func(l *workLink) bool { return l.isFair }) {
		return 0 // it prefetches too little to pause
	}
	// Each request costs the broker time, so a fast worker lets the next one carry more.
	return min(gather, time.Duration(w.pace/5)*time.Microsecond)
}

// isOutdated says whether confirmedFor has passed. It also asks the wall clock, because the monotonic one stops
// while the machine is suspended.
func isOutdated(since, now time.Time) bool {
	return now.Sub(since) >= confirmedFor || now.UnixMilli()-since.UnixMilli() >= confirmedFor.Milliseconds()
}

// confirm handles a pong, after the subscriptions that the same response ends. It confirms the others' leases.
func (l *workLink) confirm(pong uint64) {
	for _, p := range l.partitions {
		if sentAt := l.pings[pong]; sentAt.After(p.confirmedAt) {
			p.confirmedAt = sentAt
		}
	}
	maps.DeleteFunc(l.pings, func(number uint64, _ time.Time) bool { return number <= pong })
}

// due returns the responses to handle now that this one has arrived. If its messages could not begin, it and
// the later ones wait for a recent pong. They free no credit meanwhile, so a slow link drains (rule Q2).
func (l *workLink) due(response *pb.WorkResponse, now time.Time) []*pb.WorkResponse {
	isLate := len(l.delayed) > 0 || slices.ContainsFunc(response.Leased, func(leased *pb.LeasedMessages) bool {
		p := l.partitions[leased.Handle]
		return p != nil && isOutdated(p.confirmedAt, now)
	})
	responses := append(l.delayed, response)
	if isLate && len(response.Ended) == 0 && isOutdated(l.pings[response.Pong], now) {
		l.delayed = responses
		return nil
	}
	l.delayed = nil
	return responses
}

// plan finds the partitions of all priorities, and of their redriven dead letters (rules Q8 and Q10).
func (w *worker) plan(v *view) {
	w.planned = v
	for id, p := range w.partitions {
		if v.partition(id) == nil {
			w.client.log.Warn("millpond: a topic was deleted; its worker waits for it", "topic", p.topic)
			w.detach(p)
			delete(w.partitions, id)
		}
	}
	add := func(topic *pb.Topic, tier int, isRedriven bool) {
		for n := range topic.GetPartitions() {
			if id := idOf(topic, n); w.partitions[id] == nil {
				owner, isLetters := strings.CutSuffix(topic.Name, deadLetters)
				w.partitions[id] = &workPartition{
					id: id, topic: topic.Name, tier: tier, isRedriven: isRedriven,
					hasLetters: isLetters && v.topics[owner] != nil, sent: map[uint64]outcome{},
				}
			}
		}
	}
	for _, priority := range w.tiers {
		topic, tier := v.tier(w.topic, priority), slices.Index(priorities, priority)
		if add(topic, tier, false); w.redriven[topic.GetName()] {
			add(v.topics[topic.Name+deadLetters], tier, true)
		}
	}
}

// subscribe names all that the worker holds, so that no other gets it (rules Q2 and Q3).
func (w *worker) subscribe(v *view, p *workPartition) {
	known := v.partition(p.id)
	w.numbers++
	p.link, p.handle = w.linkTo(v, known.Leader, p.tier), w.numbers
	p.link.partitions[p.handle], p.confirmedAt = p, time.Now()
	held := slices.Clone(p.outcomes)
	for _, j := range w.running {
		if j.partition == p {
			held = append(held, j.lease)
		}
	}
	start := &pb.WorkStart{
		Handle: p.handle, TopicId: []byte(p.id.topicID), Partition: p.id.number, RedrivenOnly: p.isRedriven,
		LeaderEpoch: proto.Uint32(uint32(known.LeaderEpoch)),
	}
	for _, o := range merged(held) {
		start.Held = append(start.Held, &pb.HeldMessages{Ticket: o.ticket, Start: o.start, End: o.end})
	}
	p.link.starts = append(p.link.starts, start)
}

// merged sorts outcomes, and joins equal neighbours.
func merged(outcomes []outcome) (joined []outcome) {
	slices.SortFunc(outcomes, func(a, b outcome) int {
		return cmp.Or(cmp.Compare(a.ticket, b.ticket), cmp.Compare(a.start, b.start))
	})
	for _, o := range outcomes {
		joined = appendOutcome(joined, o)
	}
	return joined
}

// appendOutcome adds an outcome, or extends the last one if it differs only by its offsets.
func appendOutcome(outcomes []outcome, o outcome) []outcome {
	if n := len(outcomes) - 1; n >= 0 && outcomes[n].end == o.start {
		longer, wanted := outcomes[n], o
		if longer.end, wanted.start = o.end, longer.start; longer == wanted {
			outcomes[n] = longer
			return outcomes
		}
	}
	return append(outcomes, o)
}

// detach ends a subscription. Messages that have not begun go back, since their leases may end meanwhile, and
// outcomes without an answer are sent again.
func (w *worker) detach(p *workPartition) {
	if p.link == nil {
		return
	}
	w.releaseWaiting(func(j *job) bool { return j.partition == p })
	for number := range p.sent {
		delete(p.link.awaited, number)
	}
	p.outcomes = slices.AppendSeq(p.outcomes, maps.Values(p.sent))
	clear(p.sent)
	delete(p.link.partitions, p.handle)
	p.link, p.records, p.damage = nil, nil, nil
	p.backOff()
}

func (w *worker) linkTo(v *view, broker uint32, tier int) *workLink {
	for _, l := range w.links {
		if l.broker == broker && l.tier == tier {
			return l
		}
	}
	l := &workLink{tier: tier, partitions: map[uint64]*workPartition{}, awaited: map[uint64]*workPartition{}}
	l.pings = map[uint64]time.Time{}
	ended := func(err *Error) {
		for _, p := range l.partitions {
			w.refused(p, err)
		}
		w.links = slices.DeleteFunc(w.links, func(other *workLink) bool { return other == l })
		w.progress.notify()
	}
	arrived := func(response *pb.WorkResponse) {
		for _, each := range l.due(response, time.Now()) {
			w.receive(l, each)
		}
	}
	l.link = openLink[pb.WorkRequest](&w.linkOwner, v, broker, pb.QueueService_Work_FullMethodName,
		arrived, ended)
	// Without FollowsOrder, the broker keeps a queue's order by leasing one message at a time (rule Q7).
	l.send(&pb.WorkRequest{Worker: &pb.Worker{
		Group:       w.group,
		WorkerId:    w.id,
		Concurrency: uint32(w.concurrency),
		Retries:     w.retries,
		Weight:      weights[tier],
	}})
	w.links = append(w.links, l)
	return l
}

func (w *worker) refused(p *workPartition, err *Error) {
	if w.detach(p); w.isDone {
		return
	}
	isAbandoned := err.Code == ErrOffsetOutOfRange && err.Facts["remedy"] != ""
	isRejected := isDenial(err) || slices.Contains(
		[]Code{ErrInvalidRequest, ErrInvalidConfig, ErrInvalidGroupName, ErrUnsupportedFormat}, err.Code)
	if isAbandoned || isRejected {
		w.refusal = cmp.Or(w.refusal, err)
		w.stop()
	} else {
		w.warner.note(err)
	}
}

// keepPace measures the handlers. While all are stuck, waiting messages go back to other workers.
func (w *worker) keepPace(now time.Time) {
	isBusy := len(w.running) >= w.concurrency || w.isAlone || len(w.suspects) > 0
	if w.begun > 0 || !isBusy {
		w.begunAt = now
	}
	if passed := now.Sub(w.pacedAt); passed >= tick {
		w.pace = max(float64(w.begun)/passed.Seconds(), w.pace*0.8)
		if w.begun == 1 { // a single message shows no pace
			w.pace = min(w.pace, 1/ahead)
		}
		w.begun, w.pacedAt = 0, now
		if len(w.suspects) > 0 {
			w.idle.Signal() // its wait may be over
		}
	}
	wasStalled := w.isStalled
	if w.isStalled = now.Sub(w.begunAt) > stallAfter; w.isStalled {
		w.releaseWaiting(func(j *job) bool { return !j.isSuspect })
	} else if wasStalled {
		w.holdUntil = now.Add(gather)
	}
	if !w.holdUntil.IsZero() && now.After(w.holdUntil) {
		w.holdUntil = time.Time{}
		w.idle.Broadcast()
	}
}

// grant keeps a stream's credit and waiting messages at what the handlers can begin soon (rule Q13).
func (w *worker) grant(l *workLink, request *pb.WorkRequest) {
	sharing := 0.0
	for _, other := range w.links {
		if other == l || (other.tier == l.tier && len(other.partitions) > 0) {
			sharing++
		}
	}
	prefetch := w.pace * ahead
	if l.isFair {
		prefetch = min(prefetch, fairAheadMax)
	}
	window := min(creditMax, max(1, int(math.Ceil((float64(w.concurrency-len(w.running))+prefetch)/sharing))))
	kept := w.concurrency + int(math.Ceil(w.pace*keptSeconds))
	if len(l.ready) > kept {
		surplus := map[*job]bool{}
		for _, j := range l.ready[kept:] {
			surplus[j] = true
		}
		w.releaseWaiting(func(j *job) bool { return surplus[j] })
	}
	if w.isStopped || w.isStalled || len(w.suspects) > 0 {
		window, kept = 0, 0
	}
	if l.credit > kept {
		request.Revoke, l.credit = true, 0
	}
	bytesMax := readyBytesMax / len(w.links)
	if room := window - l.credit - len(l.ready); room > 0 && room >= window/4 && l.readyBytes < bytesMax {
		request.Credit, request.CreditBytes = uint32(room), uint64(bytesMax)
		l.credit += room
	}
}

func (w *worker) report(p *workPartition, request *pb.WorkRequest) {
	for _, o := range merged(p.outcomes) {
		w.numbers++
		p.sent[w.numbers], p.link.awaited[w.numbers] = o, p
		request.Settlements = append(request.Settlements, &pb.Settlement{
			Number:    w.numbers,
			Handle:    p.handle,
			Ticket:    o.ticket,
			Start:     o.start,
			End:       o.end,
			Verdict:   o.verdict,
			DelayMs:   o.delayMs,
			Reason:    o.reason,
			Unstarted: o.isUnstarted,
		})
	}
	p.outcomes = p.outcomes[:0]
}

func (w *worker) isSettled() bool {
	for _, p := range w.partitions {
		if len(p.outcomes)+len(p.sent) > 0 {
			return false
		}
	}
	return true
}

func (w *worker) receive(l *workLink, response *pb.WorkResponse) {
	for _, settled := range response.Settled {
		if p := l.awaited[settled.Number]; p != nil {
			o := p.sent[settled.Number]
			if w.isTraced && o.verdict == pb.Verdict_VERDICT_ACK {
				w.client.log.Debug("millpond: acknowledged", "topic", p.topic, "partition", p.id.number,
					"start", o.start, "end", o.end, "lost", settled.Lost)
			}
			if len(settled.Lost) > 0 && !o.isUnstarted {
				w.client.log.Warn("millpond: a lease was lost, so the message comes again", "topic", p.topic,
					"partition", p.id.number, "offset", settled.Lost[0].Start)
			}
			delete(p.sent, settled.Number)
			delete(l.awaited, settled.Number)
		}
	}
	for _, leased := range response.Leased {
		l.credit, l.isFair = max(0, l.credit-int(leased.End-leased.Start)), leased.Fair
		if p := l.partitions[leased.Handle]; p != nil {
			w.leased(p, leased)
		}
	}
	l.credit = max(0, l.credit-int(response.Returned))
	for _, cancelled := range response.Cancelled {
		w.cancelled(l.partitions[cancelled.Handle], cancelled)
	}
	for handle, count := range response.Missed {
		if p := l.partitions[handle]; p != nil {
			w.client.log.Warn("millpond: messages were deleted before the queue's first worker came",
				"topic", p.topic, "partition", p.id.number, "messages", count)
		}
	}
	for _, handle := range response.Redriven {
		if p := l.partitions[handle]; p != nil {
			w.redriven[p.topic], w.planned = true, nil
		}
	}
	for _, ended := range response.Ended {
		if p := l.partitions[ended.Handle]; p != nil {
			w.refused(p, errorOf(cmp.Or(ended.Error, &pb.ErrorDetail{})))
		}
	}
	if response.Pong != 0 {
		l.confirm(response.Pong)
	}
	if w.isStopped {
		w.releaseWaiting(func(*job) bool { return true })
	}
}

func (w *worker) leased(p *workPartition, leased *pb.LeasedMessages) {
	p.failures = 0
	w.warner.clear()
	if w.isTraced {
		w.client.log.Debug("millpond: leased", "topic", p.topic, "partition", p.id.number,
			"start", leased.Start, "end", leased.End, "ticket", leased.Ticket)
	}
	if len(leased.Batches) > 0 {
		p.records, p.damage = nil, nil
	}
	for data := leased.Batches; len(data) > 0; {
		b, rest, err := decodeBatch(data)
		p.records, p.damage, data = append(p.records, b.records), cmp.Or(p.damage, err), rest
	}
	// Offsets without a record are done: markers, aborted and compacted records. But not if a batch is
	// damaged.
	next := leased.Start
	skipTo := func(end uint64) {
		if gap := (outcome{ticket: leased.Ticket, start: next, end: end}); next < end && p.damage != nil {
			p.outcomes = append(p.outcomes, gap.after(p.damage))
		} else if next < end {
			p.outcomes = append(p.outcomes, gap.after(nil))
		}
		next = end + 1
	}
	for _, records := range p.records {
		records = records[indexOf(records, leased.Start):indexOf(records, leased.End)]
		jobs := make([]job, len(records))
		for i := range jobs {
			j := &jobs[i]
			j.init(p, leased, &records[i])
			if skipTo(j.lease.start); !j.isSuspect {
				p.link.ready, p.link.readyBytes = append(p.link.ready, j), p.link.readyBytes+j.size
			} else if w.suspects = append(w.suspects, j); len(w.suspects) == 1 {
				w.suspectAt = time.Now()
			}
			w.idle.Signal()
		}
	}
	if skipTo(leased.End); leased.Spent {
		p.records, p.damage = nil, nil
	}
}

// cancelled stops a message, or keeps it from beginning (rule Q15).
func (w *worker) cancelled(p *workPartition, notice *pb.CancelledMessage) {
	isMeant := func(j *job) bool {
		return j.partition == p && j.lease.ticket == notice.Ticket && j.lease.start == notice.Offset
	}
	w.releaseWaiting(isMeant)
	for _, j := range w.running {
		if isMeant(j) {
			j.ctx.cancel()
		}
	}
}

// indexOf returns the place of the first record at or after an offset.
func indexOf(records []Record, offset uint64) int {
	return sort.Search(len(records), func(i int) bool { return uint64(records[i].Offset) >= offset })
}
