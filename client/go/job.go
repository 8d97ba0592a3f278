package millpond

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"strings"
	"time"
)

// Job is an enqueued call of a task. All goroutines may share it.
type Job struct {
	// ID names the job in Python, on the command line and in the console.
	ID string
	// IsNew says that Enqueue has made the job. It is false if an earlier job stands for the call.
	IsNew bool

	tasks  *Tasks
	sent   *jobCall // the message of a plain job that this process has sent, or nil
	isEdit bool     // a debounced call has found the job, and gets a job of its own if that one has begun
}

// JobState says how far a job has got. The names are those of Python and HTTP.
type JobState string

// A job is also JobScheduled while it sleeps, or waits for a signal, a message or other jobs. The last four
// states are final: only a retry or a redrive changes them.
const (
	JobScheduled JobState = "scheduled"
	JobQueued    JobState = "queued"
	JobRunning   JobState = "running"
	JobRetrying  JobState = "retrying"
	JobDone      JobState = "done"
	JobFailed    JobState = "failed"
	JobCancelled JobState = "cancelled"
	JobExpired   JobState = "expired"
)

// JobInfo describes a job at one moment.
type JobInfo struct {
	ID, Task, Queue string
	State           JobState
	// Arguments is a JSON object, by the names of the parameters. Result counts only in the state [JobDone].
	Arguments, Result json.RawMessage
	// Attempts includes the one that runs. Errors has those of the last ten, the oldest first.
	Attempts int
	Errors   []JobError
	// FinishedAt is zero until the job has ended.
	EnqueuedAt, FinishedAt time.Time
	// IsWaiting tells a scheduled job that waits in a step, or for its batch, from one that is only delayed.
	// Step is the name of that step.
	IsWaiting bool
	Step      string
}

// JobError says why an attempt has failed. Type is the name of the exception's class.
type JobError struct {
	Attempt                  int
	Type, Message, Traceback string
}

// Info describes the job as it is now. It gives [ErrUnknownJob] if there is no such job, or if the job ended
// longer ago than its task's `keep`.
func (j *Job) Info(ctx context.Context) (JobInfo, error) {
	ctx, cancel := j.tasks.producer.client.limited(ctx)
	defer cancel()
	view, err := j.lookIfKept(ctx)
	if err != nil {
		return JobInfo{}, err
	}
	status := view.status
	queue, _, _ := strings.Cut(status.Call.Lane, ".")
	info := JobInfo{
		ID: j.ID, Task: status.Call.Task, Queue: queue, State: view.state(),
		Arguments: status.Call.Arguments, Result: status.Result,
		Attempts: view.attempts(), Errors: status.Errors,
		EnqueuedAt: time.UnixMilli(status.Call.EnqueuedMs),
		IsWaiting:  view.isWaiting(),
	}
	if info.IsWaiting && status.Call.Pause != nil {
		info.Step = status.Call.Pause.Name
	}
	if status.isFinal() && status.FinishedMs != 0 {
		info.FinishedAt = time.UnixMilli(status.FinishedMs)
	}
	return info, nil
}

// Result waits until the job has ended, and decodes its JSON result into result, unless that is nil. It waits
// for as long as the context lasts, but for a cluster that is away only for the client's timeout.
//
// A job that has failed, was cancelled or has expired gives [ErrJobFailed]. Its facts are "state", and from
// the last exception "type", "message" and "traceback". If no exception has ended the job, as when its
// workers died, the type is "DeadLetter" and the message is the dead letter's reason.
//
// If [Debounce] has found a job that had begun, the result is that of the job which follows for the call.
// The result of a job that has called `continue_as` is that of its last run.
//
// If the context ends first, the error is [ErrOperationTimeout], and the job goes on.
func (j *Job) Result(ctx context.Context, result any) error {
	err := j.awaitResult(ctx, result)
	if errors.Is(err, ErrOperationTimeout) && ctx.Err() != nil {
		return errorf(ErrOperationTimeout, "job %s has not ended", j.ID).because(errors.Unwrap(err))
	}
	return err
}

func (j *Job) awaitResult(ctx context.Context, result any) error {
	if j.isEdit {
		successor, err := j.awaitSuccessor(ctx)
		if err != nil {
			return err
		}
		return successor.awaitResult(ctx, result)
	}
	askedMs := time.Now().UnixMilli()
	status, err := j.awaitStatus(ctx, func(*jobStatus) bool { return false })
	switch {
	case err != nil:
		return err
	case !j.IsNew && j.isForgotten(status, askedMs): // whoever has made a job gets its end while that is stored
		return j.unknown()
	case status.Phase != phaseDone:
		return j.failure(status)
	case result == nil:
		return nil
	}
	return json.Unmarshal(status.Result, result)
}

// awaitSuccessor waits until no debounced call waits for this job's end, and returns the job that has the
// arguments of the latest call.
func (j *Job) awaitSuccessor(ctx context.Context) (*Job, error) {
	for unless := (*uint64)(nil); ; {
		status, version, err := j.readStatus(ctx, unless)
		switch {
		case err != nil:
			return nil, err
		case status == nil || status.Owned == nil:
			return j.tasks.Job(j.ID), nil
		case status.Owned.EditMs == nil:
			return j.tasks.Job(cmp.Or(status.Owned.Successor, j.ID)), nil
		}
		unless = &version
	}
}

// awaitStatus returns the job's final status, or an earlier one that isEnough. It watches the stored one, and
// asks the queue whenever that has stood still for keyWait, since a job can also end there: by a purge, or by
// killing its workers.
func (j *Job) awaitStatus(ctx context.Context, isEnough func(*jobStatus) bool) (*jobStatus, error) {
	var unless *uint64
	if j.sent != nil { // it is known to exist, so the first read may wait
		unless = new(uint64(0))
	}
	for polls := 0; ; {
		status, version, err := j.readStatus(ctx, unless)
		if err != nil {
			return nil, err
		}
		hasChanged := unless != nil && version != *unless
		unless = &version
		hasFailed := status != nil && (status.Phase == phaseFailing || status.Phase == phaseFailed)
		if status != nil && !hasFailed {
			if status.isFinal() || isEnough(status) {
				return status, nil
			}
			if hasChanged || !status.hasMessage() {
				continue
			}
		}

		looking, cancel := context.WithTimeout(ctx, keyWait)
		view, err := j.look(looking)
		cancel()
		switch {
		case errors.Is(err, ErrUnknownJob) && j.sent != nil:
			return &jobStatus{Call: *j.sent, Phase: phaseExpired}, nil
		case errors.Is(err, ErrUnknownJob):
			return nil, err
		case err != nil && hasFailed: // without the right to ask, or without an answer, the status decides
			status.Phase = phaseFailed
			return status, nil
		case err == nil && (view.status.isFinal() || isEnough(view.status)):
			return view.status, nil
		case err == nil && view.status.Phase == phaseFailing:
			// The message is about to become a dead letter, which need not change the status.
			pause(ctx, j.tasks.producer.client.view.Load(), polls)
			unless = nil
			polls++
		}
	}
}

func (j *Job) failure(status *jobStatus) error {
	task, state := status.Call.Task, string(status.Phase)
	err := errorf(ErrJobFailed, "job %s of %s: %s", j.ID, task, state)
	err.Facts = map[string]string{"id": j.ID, "task": task, "state": state}
	if n := len(status.Errors); n > 0 && status.Phase == phaseFailed {
		last := status.Errors[n-1]
		err.Facts["type"], err.Facts["message"] = last.Type, last.Message
		err.Facts["traceback"] = last.Traceback
		err.Message += ": " + last.Type + ": " + last.Message
	}
	return err
}

func (j *Job) unknown() *Error {
	err := errorf(ErrUnknownJob, "there is no job %.300q, or it is no longer kept", j.ID)
	err.Facts = map[string]string{"id": j.ID}
	return err
}
