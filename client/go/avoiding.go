package millpond

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// This file keeps records that may go to any partition away from brokers that take none (rule 19).

const (
	// A broker is avoided when a connection or an answer takes longer. A mistake only spreads some records less
	// evenly.
	connectPatience = 400 * time.Millisecond
	answerPatience  = 2 * time.Second
	// orderPatience is how long records without a key wait before they move behind later ones. A fail-over
	// takes less, and so changes no order.
	orderPatience = 10 * time.Second
	// pinned is the patience of a record with a key or a chosen partition, which never moves.
	pinned = time.Duration(math.MaxInt64)
)

// patienceOf returns how long a record waits for an avoided broker before it moves out of its order.
func patienceOf(r *Record, s sending) time.Duration {
	switch {
	case s.partition != nil:
		return pinned
	case s.isJob:
		return 0
	case r.Key == nil:
		return orderPatience
	}
	return pinned
}

// owes returns what the broker has owed for too long, or "".
func (l *produceLink) owes(now time.Time) string {
	switch waited := now.Sub(l.waitsSince); {
	case !l.isOpen && waited > connectPatience:
		return "connection"
	case l.isOpen && len(l.sent) > 0 && waited > answerPatience:
		return "answer"
	}
	return ""
}

// judgeBrokers notes which brokers are avoided, and connects to those again to learn when they are back.
func (p *Producer) judgeBrokers(v *view, now time.Time) {
	for broker, l := range p.links {
		if owed := l.owes(now); owed != "" {
			p.avoid(broker, now, errorf(ErrClusterUnavailable, "broker %d gives no %s", broker, owed))
		} else if l.isOpen && (l.hasAnswered || len(l.sent) == 0) {
			delete(p.avoided, broker)
		}
	}
	if len(p.avoided) == 0 || now.Sub(p.reconnectedAt) < probeInterval {
		return
	}
	p.reconnectedAt = now
	for broker := range p.avoided {
		if v.isFenced(broker) { // it leads nothing
			delete(p.avoided, broker)
		} else {
			p.linkTo(v, broker)
		}
	}
}

// avoidance says since when and why a broker is avoided.
type avoidance struct {
	since time.Time
	cause *Error
}

func (p *Producer) avoid(broker uint32, now time.Time, cause *Error) {
	if _, isAvoided := p.avoided[broker]; !isAvoided {
		p.avoided[broker] = avoidance{now, cause.withOutcome(false)}
	}
}

// takesRecords says whether nothing is known against a partition or its leader.
func (p *Producer) takesRecords(v *view, partition *outPartition) bool {
	leader := v.leader(partition.id)
	_, isAvoided := p.avoided[leader]
	return leader != 0 && !isAvoided && partition.failures == 0
}

// delayCauseOf returns why a partition's records are not acknowledged, or nil if no reason is known.
func (p *Producer) delayCauseOf(partition *outPartition) error {
	avoided, isAvoided := p.avoided[p.client.view.Load().leader(partition.id)]
	if partition.lastError == nil && isAvoided {
		return avoided.cause
	}
	return partition.lastError
}

// delayCauseOfOldest is delayCauseOf for the partition that has waited longest.
func (p *Producer) delayCauseOfOldest() error {
	var oldest *outBatch
	for partition := range p.busy {
		for _, b := range partition.batches {
			if !b.isDone && (oldest == nil || b.deadline.Before(oldest.deadline)) {
				oldest = b
			}
		}
	}
	if oldest == nil {
		return nil
	}
	return p.delayCauseOf(oldest.partition)
}

// divert moves batches that were never sent from avoided brokers to other partitions, oldest first. Jobs also
// leave a partition that has no leader.
func (p *Producer) divert(v *view, now time.Time) {
	var movable []*outBatch
	for partition := range p.busy {
		leader := v.leader(partition.id)
		if _, isAvoided := p.avoided[leader]; !isAvoided && leader != 0 {
			continue
		}
		for _, b := range partition.batches {
			wasNeverSent := !b.isDone && b.attempt == 0
			if wasNeverSent && b.patience != pinned && (leader != 0 || b.patience == 0) {
				movable = append(movable, b)
			}
		}
	}
	slices.SortFunc(movable, func(a, b *outBatch) int { return cmp.Compare(a.firstRecord, b.firstRecord) })
	stays := map[*outPartition]bool{} // no batch overtakes an earlier one that waits
	for _, b := range movable {
		source := b.partition
		if stays[source] && b.patience != 0 {
			continue
		}
		target := p.leastRecent(v, p.topics[source.id.topicID])
		hasWaited := now.Sub(p.avoided[v.leader(source.id)].since) >= b.patience
		if target != nil && (target.lastRecord < b.firstRecord || hasWaited) {
			p.move(b, target)
		} else {
			stays[source] = true
		}
	}
}

// leastRecent returns, of the partitions that take records, the one that has got none for the longest time.
func (p *Producer) leastRecent(v *view, topic *outTopic) (best *outPartition) {
	if topic == nil { // it was deleted
		return nil
	}
	for _, partition := range topic.partitions {
		if p.takesRecords(v, partition) && (best == nil || partition.lastRecord < best.lastRecord) {
			best = partition
		}
	}
	return best
}

func (p *Producer) move(b *outBatch, target *outPartition) {
	source := b.partition
	source.batches = slices.DeleteFunc(source.batches, func(other *outBatch) bool { return other == b })
	source.buffered -= b.size
	if open := target.openBatch(); open != nil {
		open.seal(p.compression)
	}
	b.partition = target
	target.batches = append(target.batches, b)
	target.buffered += b.size
	target.lastRecord = max(target.lastRecord, b.lastRecord)
	p.busy[target] = true
	p.wake.raise()
}
