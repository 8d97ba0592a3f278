package millpond

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"regexp"
	"slices"
	"strings"
	"time"
)

// laneName matches a lane, and not the topics of its priorities and dead letters.
var laneName = regexp.MustCompile(`^[A-Za-z0-9_-]+(\.task-[A-Za-z0-9_-]+)?$`)

// readStatus returns the stored status, or nil, and its version. It waits as [Client.readKey] does.
func (j *Job) readStatus(ctx context.Context, unless *uint64) (*jobStatus, uint64, error) {
	if !isID(j.ID) {
		return nil, 0, j.unknown()
	}
	value, version, err := j.tasks.producer.client.readKey(ctx, j.tasks.prefix+"state", "job:"+j.ID, unless)
	if errors.Is(err, ErrUnknownTopic) { // no worker of the app has ever run
		return nil, 0, j.unknown().because(err)
	}
	if err != nil || len(value) == 0 {
		return nil, version, err
	}
	status, err := decodeStatus(value)
	return status, version, err
}

// isForgotten says whether the job's `keep` had passed at this time, also by the cluster's clock.
func (j *Job) isForgotten(status *jobStatus, atMs int64) bool {
	return status.isForgotten(atMs - j.tasks.producer.client.view.Load().aheadMs)
}

// lookIfKept is look for a job whose `keep` has not passed.
func (j *Job) lookIfKept(ctx context.Context) (jobView, error) {
	view, err := j.look(ctx)
	if err == nil && j.isForgotten(view.status, time.Now().UnixMilli()) {
		return jobView{}, j.unknown()
	}
	return view, err
}

// look returns the job as it is now, or ErrUnknownJob. The status and the message are read at different
// moments, so whatever follows from both counts only if the status has not changed meanwhile. The context
// bounds the rounds.
func (j *Job) look(ctx context.Context) (jobView, error) {
	stored, _, err := j.readStatus(ctx, nil)
	if err != nil {
		return jobView{}, err
	}
	for {
		stamp := stored.stamp()
		view, isCertain, err := j.viewOf(ctx, stored)
		if err != nil || isCertain {
			return view, err
		}
		if stored, _, err = j.readStatus(ctx, nil); err != nil {
			return jobView{}, err
		}
		if stored.stamp() != stamp {
			continue
		}
		if view.status == nil {
			return jobView{}, j.unknown()
		}
		return view, nil
	}
}

// viewOf asks the queue about a stored status, which may be nil, and tells the owner if the two disagree.
// Unless the view is certain, it counts only while that status is stored.
func (j *Job) viewOf(ctx context.Context, stored *jobStatus) (view jobView, isCertain bool, err error) {
	found, err := j.withMessage(ctx, stored)
	if err != nil || found.status == nil {
		return jobView{}, false, err
	}
	if !found.needsMessage() {
		return found, true, nil
	}
	view, differs := found.corrected(time.Now().UnixMilli())
	hasFailed := found.status.Phase == phaseFailed
	if !differs {
		return view, !hasFailed, nil // a redriven job may have run to its end since its status was read
	}
	err = j.report(ctx, stored, found)
	if hasFailed && errors.Is(err, ErrInvalidRequest) { // another job has its unique key, so it cannot run
		return jobView{status: stored}, true, nil
	}
	return view, false, err
}

// report tells the owner where the job's message is (rule J7). A caller that cannot leaves that to others.
func (j *Job) report(ctx context.Context, stored *jobStatus, found jobView) error {
	v := j.tasks.producer.client.view.Load()
	seesQueue := v.topics[j.tasks.queueOf(found.status.Call.Lane)] != nil
	if !seesQueue {
		return nil
	}
	report := command{Command: "report", Job: j.ID, Stamp: new(stored.stamp())}
	report.Sighting = found.message.sighting()
	if stored == nil {
		report.Call = found.message.value
	}
	if _, err := j.tasks.ask(ctx, report); !errors.Is(err, ErrForbidden) {
		return err
	}
	return nil
}

// needsMessage says whether the state depends on the queue. A failed job's dead letter can be redriven.
func (v jobView) needsMessage() bool {
	if v.status == nil || !v.status.hasMessage() {
		return false
	}
	return v.status.Phase == phaseFailed || !v.status.isFinal()
}

// withMessage joins a stored status with its message. Without one, it makes the status from the message of a
// plain job, and leaves it nil if there is none.
func (j *Job) withMessage(ctx context.Context, stored *jobStatus) (view jobView, err error) {
	if stored == nil && j.sent != nil {
		return j.lookInLane(ctx, j.sent.Lane, []Priority{cmp.Or(j.sent.Priority, Normal)})
	}
	if stored == nil {
		return j.lookInAllLanes(ctx)
	}
	if view.status = stored; view.needsMessage() {
		call := stored.Call
		queue, key := j.tasks.queueOf(call.Lane), cmp.Or(call.Token, call.ID)
		tiers := []Priority{cmp.Or(call.Priority, Normal)}
		view.message, err = j.tasks.producer.client.findMessage(ctx, queue, tiers, key)
	}
	return view, err
}

// lookInAllLanes looks for the message of a plain job of which only the id is known.
func (j *Job) lookInAllLanes(ctx context.Context) (jobView, error) {
	c := j.tasks.producer.client
	if err := c.catchUp(ctx); err != nil { // the job's caller may just have created its topic
		return jobView{}, err
	}
	v := c.view.Load()
	for topic := range v.topics {
		lane, isOfApp := strings.CutPrefix(topic, j.tasks.queueOf(""))
		if !isOfApp || !laneName.MatchString(lane) {
			continue
		}
		isUnused := func(priority Priority) bool { return v.tier(topic, priority) == nil }
		view, err := j.lookInLane(ctx, lane, slices.DeleteFunc(slices.Clone(priorities), isUnused))
		if err != nil || view.status != nil {
			return view, err
		}
	}
	return jobView{}, nil
}

// lookInLane looks for the message of a plain job, which has the job's id as its key.
func (j *Job) lookInLane(ctx context.Context, lane string, tiers []Priority) (jobView, error) {
	message, err := j.tasks.producer.client.findMessage(ctx, j.tasks.queueOf(lane), tiers, j.ID)
	if err != nil {
		return jobView{}, err
	}
	var call jobCall
	if json.Unmarshal(message.value, &call) != nil || call.ID != j.ID {
		return jobView{}, nil
	}
	isPlainJob := cmp.Or(call.Kind, "job") == "job" && call.Token == ""
	isForgotten := message.place == placeSettled && time.Now().UnixMilli() >= call.rememberedMs()
	if !isPlainJob || isForgotten {
		return jobView{}, nil
	}
	return jobView{newStatus(call), message}, nil
}
