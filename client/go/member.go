package millpond

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

const (
	commitInterval = time.Second
	answerTimeout  = 5 * time.Second
)

// member keeps a consumer in its group. Its goroutine holds the consumer's lock except while it waits, and
// has one request under way at a time.
type member struct {
	*Consumer
	wake           signal
	id, previousID string
	isReturning    bool
	epoch          int64
	aliveUntil     time.Time
	beatAt         time.Time
	ends           map[partitionID]position // for FromEnd: those from before the join, since partitions may come later
	dropped        map[partitionID]*cursor  // what it read when the group dropped it
	markedAt       time.Time
	subscribed     []string // the topics of this stream's last join
	joinedIn       *view    // the view in which they were last compared

	link      *link[pb.MemberRequest, pb.MemberResponse]
	linkError *Error
	hasAsked  bool                 // the last stream was opened
	beats     map[uint64]time.Time // unanswered heartbeats, by request
	askedID   uint64
	requestID uint64
	answer    *pb.MemberResponse

	hasJoined, isLeaving, hasLeft bool
	lastError                     error
	refusal                       *Error
}

func (m *member) begin(k *Consumer) {
	m.Consumer, m.wake, m.id, m.dropped = k, make(signal, 1), rand.Text(), map[partitionID]*cursor{}
	k.session = cmp.Or(k.session, 10*time.Second)
	k.goroutines.Go(m.run)
}

// isAlive says whether no other member can have this one's partitions (rule G7). The monotonic clock stands
// still while the machine sleeps, so the wall clock is asked too.
func (m *member) isAlive() bool {
	now := time.Now()
	return now.Before(m.aliveUntil) && now.UnixNano() < m.aliveUntil.UnixNano()
}

func (m *member) awaitJoined(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for !m.hasJoined {
		if m.err != nil {
			return m.err
		}
		if !m.progress.wait(ctx, &m.mu) {
			return timedOut(ctx, "joining the group", m.lastError)
		}
	}
	return nil
}

// leave saves the group the wait for the session's end, if the coordinator answers soon.
func (m *member) leave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	m.isLeaving = true
	m.wake.raise()
	for !m.hasLeft && m.progress.wait(ctx, &m.mu) {
	}
}

// rest releases the lock until something happens, or the time has passed.
func (m *member) rest(most time.Duration) {
	m.mu.Unlock()
	defer m.mu.Lock()
	select {
	case <-m.wake:
	case <-m.ctx.Done():
	case <-time.After(most):
	}
}

func (m *member) run() {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer m.progress.notify()
	defer func() { m.hasLeft = true }()
	for failures := 0; m.ctx.Err() == nil; failures++ {
		aliveUntil := m.aliveUntil
		err := m.attend()
		switch {
		case err == nil:
			return
		case err.Code == ErrUnknownMember:
			m.startOver(err)
		case !err.Retriable() && !isBehind(err) && err.Code != ErrInternal:
			m.refusal = err
			m.fail(err)
			return
		case !m.isReturning && m.hasAsked:
			m.startOver(err) // the join may have counted, and an id in use cannot join (rule G2)
		}
		if m.lastError = err.withOutcome(false); m.aliveUntil.After(aliveUntil) {
			failures = 0
		}
		m.warner.note(err)
		m.rest(retryDelay(failures))
	}
}

func (m *member) startOver(why error) {
	if m.isReturning {
		m.client.log.Warn("millpond: the group has dropped this member, which joins again", "group", m.group,
			"error", why)
	}
	repeated := m.childrenOfUncommitted()
	for _, c := range m.cursors {
		if m.drop(c); c.isReady && !m.isManual && !repeated[c.id] {
			m.dropped[c.id] = c
		}
	}
	m.id, m.previousID, m.isReturning, m.aliveUntil = rand.Text(), m.id, false, time.Time{}
}

// attend is one stream to the coordinator. It returns nil once the member has left.
func (m *member) attend() *Error {
	v := m.client.view.Load()
	var l *link[pb.MemberRequest, pb.MemberResponse]
	receive := func(response *pb.MemberResponse) {
		if m.link == l {
			m.receive(response)
		}
	}
	ended := func(err *Error) {
		if m.link == l {
			m.linkError = cmp.Or(m.linkError, err)
			m.wake.raise()
		}
	}
	l = openLink[pb.MemberRequest](&m.linkOwner, v, v.coordinator("__groups", v.shard(m.group)),
		pb.GroupService_Join_FullMethodName, receive, ended)
	m.link, m.linkError, m.beats, m.beatAt = l, nil, map[uint64]time.Time{}, time.Time{}
	defer func() {
		m.link, m.hasAsked = nil, l.isOpen
		l.cancel()
	}()
	m.joinedIn, m.subscribed = nil, nil
	err := m.join()
	for err == nil && !m.isLeaving {
		m.heartbeat()
		for _, duty := range []func() *Error{m.join, m.place, m.commit, m.confirm, m.checkParents, m.checkLink} {
			if err == nil {
				err = duty()
			}
		}
		if err == nil {
			m.rest(tick)
		}
	}
	if err == nil {
		_, err = m.ask(&pb.MemberRequest{Request: &pb.MemberRequest_Leave{Leave: &pb.LeaveGroup{}}})
	}
	if m.isLeaving && err != nil && err.Code == ErrUnknownMember {
		return nil
	}
	return err
}

// join joins the group, and again when priority topics appear. The pattern only names the subscription, so
// that the group reads those from their beginning (rule G10).
func (m *member) join() *Error {
	v := m.client.view.Load()
	if v == m.joinedIn {
		return nil
	}
	m.joinedIn = v
	topics := v.withPriorities(m.topics)
	if slices.Equal(topics, m.subscribed) {
		return nil
	}
	m.subscribed = topics
	names := strings.Join(slices.Compact(slices.Sorted(slices.Values(m.topics))), " ")
	host, _ := os.Hostname() // empty if it is unknown
	_, err := m.ask(&pb.MemberRequest{Request: &pb.MemberRequest_Join{Join: &pb.JoinGroup{
		Group: m.group, MemberId: m.id, Topics: topics, IsReturning: m.isReturning,
		Pattern: fmt.Sprintf("%x", sha256.Sum256([]byte(names))), MetadataVersion: v.version,
		PreviousMemberId: m.previousID, SessionMs: proto.Uint32(uint32(m.session.Milliseconds())),
		Host: strings.ToValidUTF8(host, "?"), Pid: uint32(os.Getpid()), FollowsCuts: true,
	}}})
	return err
}

func (m *member) checkLink() *Error {
	v := m.client.view.Load()
	if m.link.isDue(time.Now(), probeInterval, answerTimeout); m.link.isSilent.Load() {
		return errorf(ErrClusterUnavailable, "the coordinator of group %q is silent", m.group)
	}
	if m.linkError != nil {
		return m.linkError
	}
	if topic := v.topics["__groups"]; topic != nil {
		if leader := v.leader(idOf(topic, v.shard(m.group))); leader != 0 && leader != m.link.broker {
			return errorf(ErrNotLeader, "the group has another coordinator")
		}
	}
	return nil
}

func (m *member) ask(request *pb.MemberRequest) (*pb.MemberResponse, *Error) {
	m.requestID++
	request.RequestId, m.askedID, m.answer = m.requestID, m.requestID, nil
	m.link.send(request)
	for began := time.Now(); m.answer == nil; m.rest(tick) {
		if err := m.checkLink(); err != nil {
			return nil, err
		}
		if m.heartbeat(); time.Since(began) > linkSilence || m.ctx.Err() != nil {
			return nil, errorf(ErrClusterUnavailable, "the coordinator of group %q does not answer", m.group)
		}
	}
	m.wake.raise() // what woke this wait may have been meant for the next round
	if m.answer.Error != nil {
		return nil, errorOf(m.answer.Error)
	}
	return m.answer, nil
}

func (m *member) receive(response *pb.MemberResponse) {
	if _, isBeat := m.beats[response.RequestId]; isBeat {
		m.renew(response)
	} else if response.RequestId == m.askedID {
		m.answer = response
	}
	if whole := response.GetAssignment(); whole != nil {
		assigned := idsIn(whole.Assigned)
		for id, c := range m.cursors {
			if !assigned[id] {
				m.drop(c)
			}
		}
		m.isReturning = true
		m.change(&pb.AssignmentChange{Epoch: whole.Epoch, Assigned: whole.Assigned, Revoked: whole.Revoked})
	} else if change := response.GetChange(); change != nil {
		m.change(change)
	}
	m.wake.raise()
}

func idsIn(list []*pb.TopicPartitions) map[partitionID]bool {
	ids := map[partitionID]bool{}
	for _, each := range list {
		for _, number := range each.Partitions {
			ids[partitionID{string(each.TopicId), number}] = true
		}
	}
	return ids
}

func (c *cursor) listed() *pb.TopicPartitions {
	return &pb.TopicPartitions{TopicId: []byte(c.id.topicID), Partitions: []uint32{c.id.number}}
}

func (m *member) change(change *pb.AssignmentChange) {
	m.epoch = change.Epoch
	held := func(id partitionID) *cursor {
		if m.cursors[id] == nil {
			m.cursors[id] = &cursor{id: id}
		}
		return m.cursors[id]
	}
	for id := range idsIn(change.Removed) {
		m.drop(held(id))
	}
	for id := range idsIn(change.Assigned) {
		held(id).isRevoked = false
	}
	for id := range idsIn(change.Revoked) {
		held(id).isRevoked = true
		m.unsubscribe(held(id))
	}
}

// heartbeat sends one if it is due. It does not wait behind other requests, which may wait for replicas.
func (m *member) heartbeat() {
	if now := time.Now(); now.Sub(m.beatAt) >= min(m.session/10, time.Second) {
		m.requestID++
		m.beatAt, m.beats[m.requestID] = now, now
		m.link.send(&pb.MemberRequest{
			RequestId: m.requestID, Request: &pb.MemberRequest_Heartbeat{Heartbeat: &pb.MemberHeartbeat{}},
		})
	}
}

// renew extends the session, counting from when the heartbeat was sent (rule G3).
func (m *member) renew(response *pb.MemberResponse) {
	if response.Error != nil {
		m.linkError = cmp.Or(m.linkError, errorOf(response.Error))
		return
	}
	m.aliveUntil = m.beats[response.RequestId].Add(m.session)
	maps.DeleteFunc(m.beats, func(id uint64, _ time.Time) bool { return id <= response.RequestId })
	m.progress.notify()
}

// place finds the positions of new partitions. What cannot be had now is left to the next round.
func (m *member) place() *Error {
	var unplaced []*cursor
	request := &pb.FetchGroupOffsets{}
	for _, c := range m.cursors {
		if !c.isPlaced && !c.isRevoked && time.Now().After(c.retryAt) {
			unplaced, request.Partitions = append(unplaced, c), append(request.Partitions, c.listed())
		}
	}
	if len(unplaced) == 0 {
		return nil
	}
	response, err := m.ask(&pb.MemberRequest{Request: &pb.MemberRequest_FetchOffsets{FetchOffsets: request}})
	if err != nil {
		return err
	}
	stored := map[partitionID]*pb.GroupOffset{}
	for _, offset := range response.GetOffsets().GetOffsets() {
		stored[partitionID{string(offset.TopicId), offset.Partition}] = offset
	}
	ctx, cancel := context.WithTimeout(m.ctx, min(m.session/3, pingInterval)) // heartbeats wait meanwhile
	defer cancel()
	for _, c := range unplaced {
		c.resetID = response.GetOffsets().GetResetId()
		var err error
		if offset := stored[c.id]; offset != nil {
			err = m.placeAtCommitted(ctx, c, offset)
		} else {
			err = m.placeAtStart(ctx, c)
		}
		if err == nil {
			continue
		}
		if e := asError(err); isDenial(e) {
			return e
		} else if m.lastError = e; ctx.Err() != nil {
			c.retryAt = time.Now().Add(pingInterval) // the other partitions get the next round
			break
		}
	}
	m.Consumer.wake.raise()
	return nil
}

// placeAtCommitted places a cursor at the group's offset. It releases the lock meanwhile.
func (m *member) placeAtCommitted(ctx context.Context, c *cursor, offset *pb.GroupOffset) error {
	stored := position{offset.NextOffset, *cmp.Or(offset.LeaderEpoch, proto.Int32(-1))}
	m.mu.Unlock()
	at, err := m.withoutForeignEpoch(ctx, c.id, stored)
	m.mu.Lock()
	if err != nil || c.isGone {
		return err
	}
	c.position, c.marked, c.committed = at, at, at
	c.isPlaced, c.isReady = true, true
	m.resume(c)
	return nil
}

// placeAtStart places a cursor for which the group has no offset. It may release the lock meanwhile.
func (m *member) placeAtStart(ctx context.Context, c *cursor) (err error) {
	at, isKnown := m.ends[c.id]
	if !isKnown {
		m.mu.Unlock()
		at, err = m.beginning(ctx, c.id)
		m.mu.Lock()
	}
	if err == nil {
		c.position, c.marked, c.committed, c.isPlaced = at, at, position{-1, -1}, true
		c.isFloating = m.start == start{}
	}
	return err
}

// resume continues where the member was when the group dropped it, unless another has committed since (rule
// G7), or the group was reset (rule G13).
func (m *member) resume(c *cursor) {
	old := m.dropped[c.id]
	delete(m.dropped, c.id)
	if old == nil || old.resetID != c.resetID || (c.committed != old.committed && c.committed != old.marked) {
		return
	}
	c.position, c.marked, c.wasRead = old.position, m.finished(old), old.wasRead
	if delete(m.missed, c.id); m.inHand == old {
		m.inHand = c
	}
}

// commit stores the marked positions (rule G6).
func (m *member) commit() *Error {
	isDue := time.Since(m.markedAt) >= commitInterval
	if isDue {
		m.markedAt = time.Now()
	}
	sent, request, isPlaced := map[*cursor]position{}, &pb.CommitOffsets{Epoch: m.epoch}, true
	for _, c := range m.cursors {
		if c.isReady && !m.isManual && (isDue || c.isRevoked) {
			c.marked = m.finished(c)
		}
		if isPlaced = isPlaced && (c.isPlaced || c.isRevoked); c.marked != c.committed {
			sent[c] = c.marked
			request.Offsets = append(request.Offsets, &pb.GroupOffset{
				TopicId: []byte(c.id.topicID), Partition: c.id.number, NextOffset: c.marked.offset,
				LeaderEpoch: c.marked.knownEpoch(),
			})
		}
	}
	if len(sent) > 0 {
		response, err := m.ask(&pb.MemberRequest{Request: &pb.MemberRequest_Commit{Commit: request}})
		if err != nil {
			return err
		}
		fenced := idsIn(response.GetCommit().GetFenced())
		for c, at := range sent {
			if !fenced[c.id] {
				c.committed, c.isReady = at, true
			} else if !c.isGone {
				return errorf(ErrUnknownMember, "the group says that this member does not hold its partition")
			}
		}
		m.Consumer.wake.raise()
	}
	if len(sent) > 0 || (isPlaced && !m.hasJoined) {
		m.hasJoined = m.hasJoined || isPlaced
		m.progress.notify()
	}
	return nil
}

// confirm gives up the revoked partitions whose records are finished and committed (rule G4).
func (m *member) confirm() *Error {
	request := &pb.ConfirmRevoked{Epoch: m.epoch}
	for _, c := range m.cursors {
		if c.isRevoked && c != m.inHand && c.marked == c.committed && (m.isManual || c.marked == c.position) {
			request.Partitions = append(request.Partitions, c.listed())
			m.drop(c)
		}
	}
	if len(request.Partitions) == 0 {
		return nil
	}
	_, err := m.ask(&pb.MemberRequest{Request: &pb.MemberRequest_Confirm{Confirm: request}})
	return err
}
