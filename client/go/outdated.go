package millpond

import (
	"cmp"
	"slices"
	"time"

	"millpond.invalid/millpond/internal/pb"
)

// A batch is outdated if its topic has grown in order since its records were placed. It is split into parts
// for the partitions that its keys have now, and those get nothing else before that (rule 86).

// ancestor is a partition whose records before cut come before all those of a later partition (rule 85).
type ancestor struct {
	id  partitionID
	cut int64
}

// ancestors returns a partition's parent, that one's parent, and so on.
func ancestors(topic *pb.Topic, number uint32) (found []ancestor) {
	for _, growth := range slices.Backward(topic.GetGrowths()) {
		if count := uint32(len(growth.Cuts)); count <= number && number < growth.Partitions {
			number %= count
			found = append(found, ancestor{idOf(topic, int(number)), growth.Cuts[number]})
		}
	}
	return found
}

func (b *outBatch) isOutdated(topic *pb.Topic) bool {
	growths := topic.GetGrowths()
	return !b.isDone && len(growths) > 0 && b.placedBy < growths[len(growths)-1].Partitions
}

// placeAgain splits the outdated batches that are certainly not written. It returns the partitions that still
// have some, since a broker has yet to say whether they are.
func (p *Producer) placeAgain(v *view) (undecided map[partitionID]bool) {
	var outdated []*outPartition
	for partition := range p.busy {
		topic := v.byID[partition.id.topicID]
		isOutdated := func(b *outBatch) bool { return b.isOutdated(topic) }
		if len(topic.GetGrowths()) > 0 && slices.ContainsFunc(partition.batches, isOutdated) {
			outdated = append(outdated, partition)
		}
	}
	for _, partition := range outdated {
		isInDoubt := func(b *outBatch) bool { return !b.isDone && b.unknown }
		if partition.inFlight > 0 || slices.ContainsFunc(partition.batches, isInDoubt) {
			if undecided == nil {
				undecided = map[partitionID]bool{}
			}
			undecided[partition.id] = true
			continue
		}
		partition.gap = cmp.Or(partition.gap, errorf(ErrTopicGrown, "topic %q has grown", partition.topic))
		p.closeGap(partition)
		partition.retryAt = time.Time{}
		topic := v.byID[partition.id.topicID]
		for _, b := range slices.Clone(partition.batches) {
			if b.isOutdated(topic) {
				p.place(b, v, topic)
			}
		}
	}
	return undecided
}

// waitsForAncestor reports whether one of these partitions may have earlier records of the partition's keys.
func (o *outPartition) waitsForAncestor(v *view, undecided map[partitionID]bool) bool {
	isUndecided := func(a ancestor) bool { return undecided[a.id] }
	return len(undecided) > 0 && slices.ContainsFunc(ancestors(v.byID[o.id.topicID], o.id.number), isUndecided)
}

// place replaces a batch by one for each partition that its records belong to.
func (p *Producer) place(b *outBatch, v *view, topic *pb.Topic) {
	source, count := b.partition, len(topic.Partitions)
	if b.seal(p.compression); b.attempt == 0 {
		stamp(b.data, 0, 0, 0) // for its checksum
	}
	decoded, _, damage := decodeBatch(b.data)
	if damage != nil {
		p.finish(source, b, damage)
		return
	}
	targets := p.outTopic(v, topic).partitions
	parts := map[*outPartition]*outBatch{}
	for i := range decoded.records {
		r, target := &decoded.records[i], source
		_, isChosen := slices.BinarySearch(b.chosen, i)
		if r.Key != nil && !isChosen {
			if number, err := partitionFor(topic.Config["key_hash"], r.Key, count); err == nil {
				target = targets[number]
			}
		}
		part := parts[target]
		if part == nil {
			part = p.newBatch(target, b.deadline)
			part.firstRecord, part.lastRecord, part.placedBy = b.firstRecord, b.lastRecord, uint32(count)
			part.patience, part.keyWriter = b.patience, b.keyWriter
			parts[target], b.parts = part, append(b.parts, part)
		}
		if isChosen {
			part.chosen = append(part.chosen, part.count)
		}
		b.places = append(b.places, Delivery{part, part.count})
		part.columns.add(r, r.Timestamp.UnixMilli())
		part.count, part.size, part.enqueued = part.count+1, part.size+r.size(), append(part.enqueued, b.enqueued[i])
	}
	source.batches = slices.DeleteFunc(source.batches, func(other *outBatch) bool { return other == b })
	source.buffered -= b.size
	for _, part := range b.parts {
		part.seal(p.compression)
		p.insert(part)
	}
	b.isDone, b.data, b.enqueued = true, nil, nil
	close(b.done)
}

// insert puts a part before the partition's later batches, but behind those that have their numbers.
func (p *Producer) insert(part *outBatch) {
	target := part.partition
	if open := target.openBatch(); open != nil {
		open.seal(p.compression)
	}
	at := len(target.batches)
	for at > 0 && !target.batches[at-1].isNumbered && target.batches[at-1].firstRecord > part.firstRecord {
		at--
	}
	target.batches = slices.Insert(target.batches, at, part)
	target.buffered += part.size
	target.lastRecord = max(target.lastRecord, part.lastRecord)
	p.busy[target] = true
}
