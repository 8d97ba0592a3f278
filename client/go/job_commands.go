package millpond

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"time"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// ErrUnconverted matches the time-out of a [Job.Cancel] or [Job.Signal] for a job whose steps an SDK from
// before feature level 15 has stored. An upgraded worker converts them when it takes the job, and the call
// can be repeated then.
var ErrUnconverted = errors.New("millpond: no upgraded worker has yet converted the steps of this job")

// generatedID matches the ids of newID and of the SDK until the year 2079.
var generatedID = regexp.MustCompile(`^[12][0-9a-f]{31}$`)

// enqueueOwned has the owner of the call's id make a job, or find the one that stands for the call (rule J5).
func (t *Tasks) enqueueOwned(ctx context.Context, call jobCall, s sending) (*Job, error) {
	isNamed := s.jobID != nil
	if isNamed {
		isPlain, err := t.namesPlainJob(ctx, call, s.keepsJob)
		if err != nil {
			return nil, asError(err).withOutcome(false)
		}
		if isPlain {
			return t.Job(call.ID), nil
		}
	} else if call.Key != "" {
		call.ID = t.besideKey(call.ID, "unique:"+call.Key)
	} else {
		call.ID = t.besideKey(call.ID, "order:"+call.Order)
	}
	enqueue := command{
		Command: "enqueue", Job: call.ID, Call: must(encodeJSON(call)),
		Request: &jobRequest{ID: newID(), SentMs: call.EnqueuedMs, IsNamed: isNamed},
	}
	told, err := t.askToStart(ctx, enqueue, call)
	if err != nil {
		return nil, err
	}
	if told.Answer != "accepted" {
		return nil, told.unexpected()
	}
	if told.Mismatch != "" && !s.keepsJob {
		return nil, idReused(call.ID, told.Mismatch).withOutcome(false)
	}
	return &Job{ID: told.Job, IsNew: told.IsNew, tasks: t, isEdit: call.IsDebounced && !told.IsNew}, nil
}

func idReused(id, mismatch string) *Error {
	const reason = "nothing was enqueued, because job %q exists and %s; use a new id, or KeepExisting"
	return errorf(ErrInvalidRequest, reason, id, mismatch)
}

func isSameJSON(first, second json.RawMessage) bool {
	var a, b any
	return json.Unmarshal(first, &a) == nil && json.Unmarshal(second, &b) == nil && reflect.DeepEqual(a, b)
}

// besideKey changes the end of a new id so that the job has the same owner as its key or FIFO, who then
// decides both in one write. Any other id works too.
func (t *Tasks) besideKey(id, key string) string {
	state := t.producer.client.view.Load().topics[t.prefix+"state"]
	if state == nil {
		return id
	}
	partitionOf := func(key string) int {
		// An unknown hash is reported when the command is sent.
		number, _ := partitionFor(state.Config["key_hash"], []byte(key), len(state.Partitions))
		return number
	}
	wanted := partitionOf(key)
	for end := range 256 {
		if placed := fmt.Sprintf("%s%02x", id[:len(id)-2], end); partitionOf("job:"+placed) == wanted {
			return placed
		}
	}
	return id
}

// namesPlainJob says whether a chosen id is that of a plain job, which its owner does not know yet.
func (t *Tasks) namesPlainJob(ctx context.Context, call jobCall, keepsJob bool) (bool, error) {
	if !generatedID.MatchString(call.ID) {
		return false, nil
	}
	job := t.Job(call.ID)
	if status, _, err := job.readStatus(ctx, nil); err != nil || status != nil {
		return false, err
	}
	view, err := job.lookIfKept(ctx)
	switch {
	case errors.Is(err, ErrUnknownJob) || errors.Is(err, ErrForbidden):
		return false, nil
	case err != nil:
		return false, err
	case view.status.Owned == nil && view.status.Call.isOfOtherTask(call):
		const reason = "the id %q belongs to a job of task %s, so %s was not enqueued"
		return false, errorf(ErrInvalidRequest, reason, call.ID, view.status.Call.Task, call.Task)
	case call.IsDebounced && view.status.Owned == nil:
		const reason = "Debounce cannot replace job %s, which was enqueued without JobID"
		return false, errorf(ErrInvalidRequest, reason, call.ID)
	case !keepsJob && view.status.Owned == nil && !isSameJSON(view.status.Call.Arguments, call.Arguments):
		return false, idReused(call.ID, "has other arguments")
	}
	return !call.IsDebounced && view.status.Owned == nil, nil
}

// isOfOtherTask says whether a plain job certainly belongs to another task than a new call (rule J17).
func (c jobCall) isOfOtherTask(call jobCall) bool {
	isShared := func(name string) bool { return name == call.Task || slices.Contains(call.Aliases, name) }
	return c.Aliases != nil && !isShared(c.Task) && !slices.ContainsFunc(c.Aliases, isShared)
}

// Cancel cancels the job, and returns its state. A job that has not begun never does. A running one is told
// to stop, and is [JobRunning] if it has not within a few seconds. A job that has ended keeps its state.
//
// A job that has begun its steps stays unfinished until it has undone them. [Job.Result] waits for that.
func (j *Job) Cancel(ctx context.Context) (JobState, error) { return j.cancel(ctx, false) }

// ForceCancel is like [Job.Cancel], but the job ends without undoing its steps, even if it has begun to undo
// them. It needs no worker.
func (j *Job) ForceCancel(ctx context.Context) (JobState, error) { return j.cancel(ctx, true) }

func (j *Job) cancel(ctx context.Context, force bool) (JobState, error) {
	ctx, cancel := j.tasks.producer.client.limited(ctx)
	defer cancel()
	status, err := j.askToCancel(ctx, force)
	if err != nil {
		return "", err
	}
	if status.Phase == phaseFailed {
		view, err := j.look(ctx)
		if err == nil && !view.status.isFinal() { // its dead letter was redriven, which the owner now knows
			status, err = j.askToCancel(ctx, force)
		}
		if err != nil {
			return "", err
		}
	}
	if !status.isFinal() {
		return j.stateAfterChange(ctx)
	}
	mayBeScheduled := status.Owned == nil && status.Call.Token == "" && status.Call.DueMs != 0
	if status.Phase == phaseCancelled && mayBeScheduled {
		// If this fails, a worker drops the message when it is due.
		_ = j.tasks.producer.client.unschedule(ctx, j.tasks.queueOf(status.Call.Lane), j.ID)
	}
	return JobState(status.Phase), nil
}

func (j *Job) askToCancel(ctx context.Context, force bool) (*jobStatus, error) {
	told, err := j.askAbout(ctx, command{Command: "cancel", Job: j.ID, Force: force})
	if err != nil {
		return nil, err
	}
	if told.Answer != "described" {
		return nil, told.unexpected()
	}
	return decodeStatus(told.Status)
}

// Retry runs a job again that has failed, was cancelled or has expired, and returns its state. The job keeps
// the outcomes of its steps. An unfinished job stays as it is. A job that is done, or whose unique key
// another job has now, gives [ErrInvalidRequest].
func (j *Job) Retry(ctx context.Context) (JobState, error) {
	ctx, cancel := j.tasks.producer.client.limited(ctx)
	defer cancel()
	view, err := j.lookIfKept(ctx)
	if err != nil {
		return "", err
	}
	if !view.status.isFinal() {
		return view.state(), nil
	}
	retry := command{Command: "retry", Job: j.ID}
	retry.Request = &jobRequest{ID: newID(), SentMs: time.Now().UnixMilli()}
	told, err := j.tasks.askToStart(ctx, retry, view.status.Call)
	if err != nil {
		return "", err
	}
	if told.Answer == "unknown" {
		return "", j.unknown()
	}
	return j.stateAfterChange(ctx)
}

// stateAfterChange returns the state of a job that its owner has just changed. So an error does not mean that
// nothing has happened.
func (j *Job) stateAfterChange(ctx context.Context) (JobState, error) {
	view, err := j.look(ctx)
	if err != nil {
		return "", asError(err).withOutcome(true)
	}
	return view.state(), nil
}

// Signal sends a value, as JSON, to the job's `wait` of this name. It is kept until the job asks for it, and
// can be repeated. It does not count if an earlier signal of this name had another value. A signal that comes
// after the job has ended, or after its wait has timed out, gives [ErrInvalidRequest].
func (j *Job) Signal(ctx context.Context, name string, value any) (counts bool, err error) {
	if !isID(name) {
		return false, notAnID("a signal's name", name)
	}
	encoded, err := encodeValue(fmt.Sprintf("signal %q", name), value)
	if err != nil {
		return false, err
	}
	ctx, cancel := j.tasks.producer.client.limited(ctx)
	defer cancel()
	told, err := j.askAbout(ctx, command{Command: "signal", Job: j.ID, Name: name, Value: encoded})
	if err == nil && told.Answer != "signalled" {
		err = told.unexpected()
	}
	return told.Counts && err == nil, err
}

// A MessageOption says how [Job.SendMessage] sends.
type MessageOption func(*messaging)

type messaging struct{ idempotencyKey *string }

// IdempotencyKey names a message with 1 to 200 printable characters. A job's channel takes one message with
// this key, so the call can be repeated after [ErrOutcomeUnknown].
func IdempotencyKey(key string) MessageOption { return func(m *messaging) { m.idempotencyKey = &key } }

// SendMessage adds a value, as JSON, to a channel of the job, from which each `receive_message` takes the
// next. It is on disk when this returns. It is not new if the channel has had its [IdempotencyKey] before.
//
// A job that has ended, has too many unread messages, or has had the key with another value gives
// [ErrInvalidRequest].
func (j *Job) SendMessage(
	ctx context.Context,
	channel string,
	value any,
	options ...MessageOption,
) (isNew bool, err error) {
	if !isID(channel) {
		return false, notAnID("a channel's name", channel)
	}
	// All repeats of the command have this request's id, by which the owner stores the message once (rule J12).
	order := command{Command: "message", Job: j.ID, Channel: channel, Request: newID()}
	var chosen messaging
	for _, option := range options {
		option(&chosen)
	}
	if key := chosen.idempotencyKey; key != nil {
		if !isID(*key) {
			return false, notAnID("an idempotency key", *key)
		}
		order.IdempotencyKey = *key
	}
	if order.Value, err = encodeValue(fmt.Sprintf("a message on channel %q", channel), value); err != nil {
		return false, err
	}
	ctx, cancel := j.tasks.producer.client.limited(ctx)
	defer cancel()
	told, err := j.askAbout(ctx, order)
	if err != nil {
		return false, err
	}
	if told.Answer != "delivered" {
		return false, told.unexpected()
	}
	return told.IsNew, nil
}

// encodeValue returns the JSON of a signal or a message, which errors call `what`.
func encodeValue(what string, value any) (json.RawMessage, error) {
	encoded, err := encodeJSON(value)
	if err != nil {
		return nil, errorf(ErrInvalidRequest, "the value of %s is not JSON", what).because(err)
	}
	if len(encoded) > argumentBytesMax {
		const reason = "the value of %s has %d bytes; %d are allowed; " + sizeAdvice
		return nil, errorf(ErrRecordTooLarge, reason, what, len(encoded), argumentBytesMax)
	}
	return encoded, nil
}

// askAbout sends a command for a job that its owner may not know. It then brings the job's message along.
func (j *Job) askAbout(ctx context.Context, order command) (answer, error) {
	if !isID(j.ID) {
		return answer{}, j.unknown()
	}
	if j.sent != nil && time.Now().UnixMilli() < j.sent.rememberedMs() { // without a status, it is unfinished
		order.Call = must(encodeJSON(j.sent))
	}
	told, err := j.askOnceConverted(ctx, order)
	if errors.Is(err, ErrUnknownTopic) {
		return answer{}, j.unknown().because(err)
	}
	if err != nil || told.Answer != "unknown" {
		return told, err
	}
	view, err := j.lookIfKept(ctx)
	if err != nil {
		return answer{}, err
	}
	order.Call = nil
	if view.status.Call.Token == "" {
		order.Call = view.message.value // as it is, with the fields that this client does not know
	}
	if told, err = j.askOnceConverted(ctx, order); err == nil && told.Answer == "unknown" {
		return answer{}, j.unknown()
	}
	return told, err
}

// askOnceConverted repeats a command while the job has steps in the form of an earlier SDK. The owner wakes
// such a job, and its worker converts them (rule J9).
func (j *Job) askOnceConverted(ctx context.Context, order command) (answer, error) {
	for failures := 0; ; failures++ {
		told, err := j.tasks.ask(ctx, order)
		if failures > 0 && errors.Is(err, ErrOperationTimeout) {
			return answer{}, asError(err).because(errors.Join(ctx.Err(), ErrUnconverted))
		}
		if err != nil || told.Answer != "unconverted" {
			return told, err
		}
		pause(ctx, j.tasks.producer.client.view.Load(), failures)
	}
}

// unschedule cancels a scheduled message, if there is one.
func (c *Client) unschedule(ctx context.Context, topic, id string) error {
	v, err := c.viewWithSchedules(ctx, topic)
	if v == nil {
		return err
	}
	shard := v.shard(topic + "/" + id)
	request := &pb.CancelScheduledRequest{Partition: uint32(shard), TopicId: v.topics[topic].TopicId, Id: id}
	return c.callLeader(ctx, "cancelling a job's message", idOf(v.topics["__scheduled"], shard),
		func(ctx context.Context, connection *grpc.ClientConn) error {
			_, err := pb.NewScheduleServiceClient(connection).Cancel(ctx, request)
			return err
		})
}
