package millpond

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"time"
)

// readStatus returns the stored status, or nil, and its version. It waits as [Client.readKey] does.
func (j *Job) readStatus(ctx context.Context, unless *uint64) (*jobStatus, uint64, error) {
	value, version, err := j.tasks.producer.client.readKey(ctx, j.tasks.prefix+"state", "job:"+j.ID, unless)
	if err != nil || len(value) == 0 {
		return nil, version, err
	}
	status, err := decodeStatus(value)
	return status, version, err
}

// lookIfKept is look for a job whose `keep` has not passed.
func (j *Job) lookIfKept(ctx context.Context) (jobView, error) {
	view, err := j.look(ctx)
	if err == nil && view.status.isForgotten(time.Now().UnixMilli()) {
		return jobView{}, j.unknown()
	}
	return view, err
}

// look returns the job as it is now, or ErrUnknownJob. The status and the message are read at different
// moments, so whatever follows from both counts only if the status has not changed meanwhile. The context
// bounds the rounds.
func (j *Job) look(ctx context.Context) (jobView, error) {
	stored, _, err := j.readStatus(ctx, nil)
	if errors.Is(err, ErrUnknownTopic) {
		return jobView{}, j.unknown()
	}
	for err == nil {
		var view jobView
		if view, err = j.withMessage(ctx, stored); err != nil {
			break
		}
		isDoubtful := view.status == nil
		if view.needsMessage() {
			var differs bool
			view, differs = view.corrected(time.Now().UnixMilli())
			isDoubtful = differs || view.status.Phase == phaseFailed // a redriven job may be done by now
		}
		if !isDoubtful {
			return view, nil
		}

		stamp := stored.stamp()
		if stored, _, err = j.readStatus(ctx, nil); err != nil || stored.stamp() != stamp {
			continue
		}
		if view.status == nil {
			return jobView{}, j.unknown()
		}
		return view, nil
	}
	return jobView{}, err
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
	if stored == nil {
		return j.lookInLane(ctx, j.sent.Lane, []Priority{cmp.Or(j.sent.Priority, Normal)})
	}
	if view.status = stored; view.needsMessage() {
		call := stored.Call
		queue, key := j.tasks.queueOf(call.Lane), cmp.Or(call.Token, call.ID)
		tiers := []Priority{cmp.Or(call.Priority, Normal)}
		view.message, err = j.tasks.producer.client.findMessage(ctx, queue, tiers, key)
	}
	return view, err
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
