package millpond

import (
	"encoding/json"
	"fmt"
	"slices"
)

// This file says how a job's state follows from its stored status and from where its message is. The SDK has
// the same rules in _jobs/status.py.

const (
	noMessage    = "millpond-no-message" // the token of a job without a message
	doneMsMin    = 3_600_000             // the least time for which the status of a done job is stored
	cancellingMs = 5000                  // how long others leave a job's end to whoever withdraws its message
)

// phase is the stored part of a state. The final phases have the names of their states.
type phase string

const (
	phaseHeld      phase = "held"    // the job has no message in a queue
	phaseOpen      phase = "open"    // its message says the state
	phaseFailing   phase = "failing" // its last attempt has failed; its message is to become a dead letter
	phaseDone      phase = "done"
	phaseFailed    phase = "failed"
	phaseCancelled phase = "cancelled"
	phaseExpired   phase = "expired"
)

// jobStatus is the value of the key "job:ID". A plain job has none until it ends, or an attempt fails.
type jobStatus struct {
	Call            jobCall
	Phase           phase
	Attempts        int
	EarlierAttempts int `json:"earlier_attempts"` // those that the queue no longer counts
	Errors          []JobError
	Result          json.RawMessage
	FinishedMs      int64 `json:"finished_ms"`
	CancelMs        int64 `json:"cancel_ms"`      // when it was asked to cancel the job
	UnfitSinceMs    int64 `json:"unfit_since_ms"` // since when workers have not known the task or arguments
	IsAdopted       bool  `json:"is_adopted"`     // a batch counts it as a member
	Holder          []any // the latest delivery that has begun; its third item is an id
	Owned           *ownedPart
}

// ownedPart is what the leader of a job's partition, its owner, adds to the status. A plain job has none.
type ownedPart struct {
	Stage       string
	AwaitsBatch bool   `json:"awaits_batch"`
	EditMs      *int64 `json:"edit_ms"` // when the debounced call was made that waits for this job's end
	Successor   string // the job that this call has got
	Output      *outputHead
}

func newStatus(call jobCall) *jobStatus {
	return &jobStatus{Call: call, Phase: phaseOpen, Result: json.RawMessage("null")}
}

func decodeStatus(value []byte) (*jobStatus, error) {
	status := newStatus(jobCall{})
	if err := json.Unmarshal(value, status); err != nil {
		return nil, errorf(ErrUnsupportedFormat, "the status of a job cannot be read").because(err)
	}
	return status, nil
}

func (s *jobStatus) isFinal() bool {
	return slices.Contains([]phase{phaseDone, phaseFailed, phaseCancelled, phaseExpired}, s.Phase)
}

func (s *jobStatus) hasMessage() bool { return s.Phase != phaseHeld && s.Call.Token != noMessage }

// stamp changes whenever what a queue has said about the job's message may be outdated. No status has "".
func (s *jobStatus) stamp() string {
	if s == nil {
		return ""
	}
	var holder any = ""
	if len(s.Holder) > 2 {
		holder = s.Holder[2]
	}
	return fmt.Sprintf("%s/%s/%d/%d/%v", s.Call.Token, s.Phase, s.Attempts, s.EarlierAttempts, holder)
}

// isForgotten says whether the task's `keep` has passed. A failed job stays as long as its dead letter, and
// so does one whose batch waits for its retry.
func (s *jobStatus) isForgotten(nowMs int64) bool {
	if s.FinishedMs == 0 || !s.isFinal() || s.Phase == phaseFailed {
		return false
	}
	isAwaited := s.IsAdopted || (s.Call.Member != nil && !s.Call.Member.Collects)
	if isAwaited && s.Phase != phaseDone {
		return false
	}
	return nowMs >= s.FinishedMs+s.Call.KeepMs
}

// rememberedMs returns until when a job without a status cannot have been done. Later, that may have expired.
func (c *jobCall) rememberedMs() int64 { return max(c.EnqueuedMs, c.DueMs) + max(c.KeepMs, doneMsMin) }

// jobView is a job's status, and where its message is if that matters.
type jobView struct {
	status  *jobStatus
	message jobMessage
}

func (v jobView) state() JobState {
	status, message := v.status, v.message
	switch {
	case status.isFinal():
		return JobState(status.Phase)
	case status.Owned != nil && status.Owned.Stage == "posting": // its message is still to be produced
		return JobQueued
	case message.place == nowhere || message.place == placeScheduled:
		return JobScheduled
	case message.place == placeLeased && message.hasBegun:
		return JobRunning
	case message.failures > 0 || status.UnfitSinceMs != 0:
		return JobRetrying
	case message.place == placeWaiting && message.isDelayed:
		return JobScheduled
	}
	return JobQueued
}

// isWaiting says whether the job is scheduled because it waits in a step, or for its batch.
func (v jobView) isWaiting() bool {
	status := v.status
	awaitsBatch := status.Phase == phaseHeld && (status.Owned == nil || status.Owned.AwaitsBatch)
	return v.state() == JobScheduled && (status.Call.Pause != nil || awaitsBatch)
}

func (v jobView) attempts() int {
	if v.message.place == nowhere || v.status.isFinal() {
		return v.status.Attempts
	}
	counted := v.status.EarlierAttempts + v.message.failures
	if v.state() == JobRunning {
		counted++
	}
	return max(v.status.Attempts, counted)
}

// corrected returns the view as it will be once the job's owner has heard where the message is, and whether
// that differs from the stored status (rule J7).
func (v jobView) corrected(nowMs int64) (jobView, bool) {
	status, place := *v.status, v.message.place
	isGone := place == nowhere || place == placeSettled
	isUntaken := place == placeReady || place == placeWaiting
	isPastTTL := status.Call.ExpiresMs != 0 && nowMs >= status.Call.ExpiresMs
	isCancelled := status.CancelMs != 0
	switch {
	case status.Phase == phaseFailed && (isGone || place == placeDead):
		return v, false
	case status.Phase == phaseFailed: // its dead letter was redriven
		status.Phase = phaseOpen
		return jobView{&status, v.message}, true
	case isGone && isCancelled && nowMs < status.CancelMs+cancellingMs:
		return v, false
	case isGone && isCancelled:
		status.Phase = phaseCancelled
		status.Attempts = max(status.Attempts, 1) // it may have run
	case place == nowhere && status.Owned != nil && status.Phase == phaseOpen: // its owner sends it again
		return jobView{&status, jobMessage{place: placeReady}}, true
	case status.Phase == phaseFailing && (isGone || place == placeDead):
		status.Phase = phaseFailed
	case place == placeDead:
		status.Phase = phaseFailed
		status.Attempts = max(status.Attempts, status.EarlierAttempts+v.message.failures)
		letter := JobError{Attempt: status.Attempts, Type: "DeadLetter", Message: v.message.reason}
		status.Errors = append(slices.Clone(status.Errors), letter)
	case isGone, isUntaken && isPastTTL && status.Phase == phaseOpen:
		status.Phase = phaseExpired
	default:
		return v, false
	}
	status.FinishedMs = nowMs
	return jobView{status: &status}, true
}
