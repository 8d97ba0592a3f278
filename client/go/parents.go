package millpond

import (
	"context"
	"slices"
	"time"

	"millpond.invalid/millpond/internal/pb"
)

// A partition that a growth has added is read only once its ancestors are finished up to their cuts: by this
// consumer, or else by the commits of its group (rule 87).

const parentsInterval = 200 * time.Millisecond

// hasPosition reports whether there is a cursor that knows its offset. Only a group has to place its cursors.
func (c *cursor) hasPosition() bool { return c != nil && (c.isReady || c.isPlaced) }

// unfinished returns the ancestors for which a cursor waits.
func (k *Consumer) unfinished(v *view, c *cursor) []ancestor {
	return slices.DeleteFunc(ancestors(v.byID[c.id.topicID], c.id.number), func(a ancestor) bool {
		parent := k.cursors[a.id]
		isReadHere := parent.hasPosition() && parent.offset >= a.cut
		return a.cut == 0 || isReadHere || c.finishedAncestors[a]
	})
}

// leaveChildren makes the descendants of a dropped partition wait again, if another member will read records
// from before a cut again. They go back to their last commits, so that no key ends on an old record.
func (k *Consumer) leaveChildren(parent *cursor) {
	topic := k.client.view.Load().byID[parent.id.topicID]
	if len(topic.GetGrowths()) == 0 || !k.isManual {
		return
	}
	for _, c := range k.cursors {
		for _, a := range ancestors(topic, c.id.number) {
			wasPassed := parent.marked.offset < min(a.cut, parent.offset)
			if c.id.topicID == a.id.topicID && a.id == parent.id && wasPassed && c.isReady {
				k.unsubscribe(c)
				c.position = c.marked
				delete(c.finishedAncestors, a)
			}
		}
	}
}

// childrenOfUncommitted returns the partitions with an ancestor that is read here, and not committed up to its
// cut. Another member may read that again, so a dropped member must not continue them where it was.
func (k *Consumer) childrenOfUncommitted() map[partitionID]bool {
	v, children := k.client.view.Load(), map[partitionID]bool{}
	for id := range k.cursors {
		children[id] = slices.ContainsFunc(ancestors(v.byID[id.topicID], id.number), func(a ancestor) bool {
			parent := k.cursors[a.id]
			return parent != nil && parent.isReady && parent.committed.offset < min(a.cut, parent.offset)
		})
	}
	return children
}

// watchParents runs checkParents for a consumer without a group.
func (k *Consumer) watchParents() {
	ticker := time.NewTicker(parentsInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			k.mu.Lock()
			k.checkParents()
			k.mu.Unlock()
		case <-k.ctx.Done():
			return
		}
	}
}

// checkParents finds out which ancestors the group has committed, or have no record left before their cuts.
// It releases the lock meanwhile.
func (k *Consumer) checkParents() *Error {
	if time.Since(k.parentsCheckedAt) < parentsInterval/2 {
		return nil
	}
	k.parentsCheckedAt = time.Now()
	v, children := k.client.view.Load(), map[ancestor][]*cursor{}
	for _, c := range k.cursors {
		if c.link == nil && c.isReady && !c.isRevoked {
			for _, a := range k.unfinished(v, c) {
				children[a] = append(children[a], c)
			}
		}
	}
	offsets, err := k.offsetsIn(children)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(k.ctx, parentsInterval+time.Second/3) // heartbeats wait meanwhile
	defer cancel()
	before := k.parentOffsets
	k.parentOffsets = offsets
	for a, waiting := range children {
		offset := offsets[a.id]
		isFinished := offset >= a.cut
		if earlier, isKnown := before[a.id]; !isFinished && isKnown && earlier == offset {
			isFinished = k.hasNoRecords(ctx, a, offset)
		}
		for _, c := range waiting {
			if isFinished && c.finishedAncestors == nil {
				c.finishedAncestors = map[ancestor]bool{}
			}
			if isFinished {
				c.finishedAncestors[a] = true
				k.wake.raise()
			}
		}
	}
	return nil
}

// offsetsIn returns how far these ancestors are read: here, or else by the group.
func (k *Consumer) offsetsIn(children map[ancestor][]*cursor) (map[partitionID]int64, *Error) {
	offsets, request := map[partitionID]int64{}, &pb.FetchGroupOffsets{}
	for a := range children {
		if parent := k.cursors[a.id]; parent.hasPosition() {
			offsets[a.id] = parent.offset
		} else if _, isListed := offsets[a.id]; !isListed {
			offsets[a.id], request.Partitions = 0, append(request.Partitions, (&cursor{id: a.id}).listed())
		}
	}
	if k.member == nil || len(request.Partitions) == 0 {
		return offsets, nil
	}
	response, err := k.member.ask(&pb.MemberRequest{Request: &pb.MemberRequest_FetchOffsets{FetchOffsets: request}})
	for _, offset := range response.GetOffsets().GetOffsets() {
		offsets[partitionID{string(offset.TopicId), offset.Partition}] = offset.NextOffset
	}
	return offsets, err
}

// hasNoRecords reports whether an ancestor has no record from offset up to its cut. Only markers may be left
// there, or the log may have lost its end. It releases the lock meanwhile.
func (k *Consumer) hasNoRecords(ctx context.Context, a ancestor, offset int64) bool {
	k.mu.Unlock()
	defer k.mu.Lock()
	for {
		log, err := k.askLeader(ctx, a.id, &pb.OffsetQuery{NextOffset: &offset})
		if err != nil {
			return false
		}
		if max(offset, log.GetNextRecord()) >= min(a.cut, log.LogEnd) {
			return true
		}
		if log.GetNextRecord() <= offset {
			return false
		}
		offset = log.GetNextRecord()
	}
}
