package millpond

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"time"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// keyWait is how long one read waits for a change. After that, the queue is asked whether it still has the
// job.
const keyWait = 3 * time.Second

// Job is an enqueued call of a task. All goroutines may share it.
type Job struct {
	// ID names the job in Python, on the command line and in the console.
	ID    string
	tasks *Tasks
	call  jobCall
}

type jobStatus struct {
	Call     jobCall
	Phase    string
	Result   json.RawMessage
	CancelMs *int64 `json:"cancel_ms"`
	Errors   []jobError
}

type jobError struct{ Type, Message, Traceback string }

// Result waits until the job has ended, and decodes its JSON result into result, unless that is nil. It waits
// for as long as the context lasts, but for a cluster that is away only for the client's timeout.
//
// A job that has failed, was cancelled or has expired gives [ErrJobFailed]. Its facts are "state", and from
// the last exception "type", "message" and "traceback". If no exception has ended the job, as when its
// workers died, the type is "DeadLetter" and the message is the letter's reason.
func (j *Job) Result(ctx context.Context, result any) error {
	c, seen := j.tasks.producer.client, uint64(0)
	for lostAs, reason := "", ""; ; {
		unless := &seen
		if lostAs != "" { // a worker stores the status before it settles the message, so look once more
			unless = nil
		}
		value, version, err := c.readKey(ctx, j.tasks.prefix+"state", "job:"+j.ID, unless)
		if err != nil {
			return err
		}
		status := jobStatus{Call: j.call, Result: json.RawMessage("null")}
		status.Call.Arguments = nil // or decoding would write to those of j.call
		if len(value) > 0 {
			if err := json.Unmarshal(value, &status); err != nil {
				return errorf(ErrUnsupportedFormat, "the status of job %s cannot be read", j.ID).because(err)
			}
		}
		switch {
		case status.Phase == "done" && result == nil:
			return nil
		case status.Phase == "done":
			return json.Unmarshal(status.Result, result)
		case status.Phase == "failing":
			return j.failure(status, "failed")
		case status.Phase == "failed" || status.Phase == "cancelled" || status.Phase == "expired":
			return j.failure(status, status.Phase)
		case version != seen:
			seen, lostAs = version, ""
		case lostAs != "" && status.CancelMs != nil:
			return j.failure(status, "cancelled")
		case lostAs != "":
			status.Errors = []jobError{{Type: "DeadLetter", Message: reason}}
			return j.failure(status, lostAs)
		default:
			// Without the right to ask, or without an answer, the status alone decides.
			lostAs, reason, _ = j.lookInQueue(ctx, status.Call)
		}
	}
}

func (j *Job) failure(status jobStatus, state string) error {
	err := errorf(ErrJobFailed, "job %s of %s: %s", j.ID, j.call.Task, state)
	err.Facts = map[string]string{"id": j.ID, "task": j.call.Task, "state": state}
	if n := len(status.Errors); n > 0 && state == "failed" {
		last := status.Errors[n-1]
		err.Facts["type"], err.Facts["message"] = last.Type, last.Message
		err.Facts["traceback"] = last.Traceback
		err.Message += ": " + last.Type + ": " + last.Message
	}
	return err
}

// lookInQueue returns the state of a job that no worker will finish, such as one that has killed its workers
// or was purged, and otherwise "". The reason is that of its dead letter. It looks in the order in which a
// message moves (rule Q14).
func (j *Job) lookInQueue(ctx context.Context, call jobCall) (state, reason string, err error) {
	ctx, cancel := context.WithTimeout(ctx, keyWait)
	defer cancel()
	c, name, key := j.tasks.producer.client, j.tasks.prefix+"queue-"+call.Lane, cmp.Or(call.Token, call.ID)
	if isScheduled, err := c.isScheduled(ctx, name, key); isScheduled || err != nil {
		return "", "", err
	}
	state, topic := "expired", cmp.Or(call.Priority, Normal).topic(name)
	for _, place := range []string{topic, topic + deadLetters} {
		known, err := c.topic(ctx, place)
		if err != nil && !errors.Is(err, ErrUnknownTopic) {
			return "", "", err
		}
		for n := range known.GetPartitions() {
			request := &pb.FindWorkRequest{
				Group:     name,
				TopicId:   known.TopicId,
				Partition: uint32(n),
				Key:       []byte(key),
			}
			var found *pb.FindWorkResponse
			find := func(ctx context.Context, connection *grpc.ClientConn) (err error) {
				found, err = pb.NewQueueServiceClient(connection).Find(ctx, request)
				return err
			}
			if err := c.callLeader(ctx, "finding a job", idOf(known, n), find); err != nil {
				return "", "", err
			}
			switch found.State {
			case pb.WorkState_WORK_STATE_DEAD:
				state, reason = "failed", found.GetMessage().GetReason()
				if b, _, _ := decodeBatch(found.Batches); place != topic && len(b.records) > 0 {
					reason = string(b.records[0].Header("millpond-dead-reason"))
				}
			case pb.WorkState_WORK_STATE_READY,
				pb.WorkState_WORK_STATE_LEASED,
				pb.WorkState_WORK_STATE_WAITING:
				return "", "", nil
			}
		}
	}
	return state, reason, nil
}

func (c *Client) isScheduled(ctx context.Context, topic, id string) (is bool, err error) {
	if c.view.Load().topics["__scheduled"] == nil { // to ask for it by name needs a right on the cluster
		if err := c.catchUp(ctx, topic); err != nil {
			return false, err
		}
	}
	v := c.view.Load()
	if v.topics["__scheduled"] == nil || v.topics[topic] == nil {
		return false, nil
	}
	shard := v.shard(topic + "/" + id)
	request := &pb.FindScheduledRequest{Partition: uint32(shard), TopicId: v.topics[topic].TopicId, Id: id}
	err = c.callLeader(ctx, "finding a job", idOf(v.topics["__scheduled"], shard),
		func(ctx context.Context, connection *grpc.ClientConn) error {
			response, err := pb.NewScheduleServiceClient(connection).Find(ctx, request)
			is = response.GetMessage() != nil
			return err
		})
	return is, err
}

// readKey returns a key's value and version (rule K2). With unless, it waits up to keyWait for another
// version.
func (c *Client) readKey(ctx context.Context, topic, key string, unless *uint64) ([]byte, uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout+keyWait)
	defer cancel()
	known, err := c.topic(ctx, topic)
	if err != nil {
		return nil, 0, err
	}
	number, refusal := partitionFor(known.Config["key_hash"], []byte(key), len(known.Partitions))
	if refusal != nil {
		return nil, 0, refusal
	}
	read := func(id uint64, unless *uint64) *pb.KeyRequest {
		return &pb.KeyRequest{Reads: []*pb.KeyReads{{
			TopicId: known.TopicId, Partition: uint32(number), FirstId: id,
			Reads: []*pb.KeyRead{{Key: []byte(key), UnlessVersion: unless}},
		}}}
	}
	var result *pb.KeyResult
	err = c.callLeader(
		ctx,
		"reading "+key,
		idOf(known, number),
		func(ctx context.Context, conn *grpc.ClientConn) error {
			stream, err := pb.NewKeyServiceClient(conn).Use(ctx)
			if err != nil {
				return errorOfCall(err, nil)
			}
			_ = stream.Send(read(1, unless)) // Recv has the reason of a failure
			defer time.AfterFunc(keyWait, func() { _ = stream.Send(read(2, nil)) }).Stop()
			for {
				response, err := stream.Recv()
				if err != nil {
					return errorOfCall(err, stream.Trailer())
				}
				for _, result = range response.Results {
					if result.Error != nil {
						return errorOf(result.Error)
					} else if result.Outcome != pb.KeyOutcome_KEY_OUTCOME_READ {
						return errorf(ErrNotLeader, "the key cannot be read now")
					}
					return nil
				}
			}
		},
	)
	return result.GetValue(), result.GetVersion(), err
}
