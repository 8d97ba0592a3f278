package millpond

import (
	"context"
	"encoding/json"
	"errors"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// The leader of a job's partition in the app's state topic is its owner, and decides each change of the job
// (rules J1 to J14). This file carries commands there. Each can be sent again: a repeat changes nothing more.

// command has the fields of all commands that this client sends.
type command struct {
	Command string `json:"command"`
	Job     string `json:"job"`
	// Call is the new job for "enqueue". For others, it is the message of a job that may have no status.
	Call json.RawMessage `json:"call,omitempty"`
	// Request is a *jobRequest for "enqueue" and "retry". For "message", it is only the id of the call.
	Request        any             `json:"request,omitempty"`
	Force          bool            `json:"force,omitempty"`           // "cancel"
	Name           string          `json:"name,omitempty"`            // "signal"
	Value          json.RawMessage `json:"value,omitempty"`           // "signal" and "message"
	Channel        string          `json:"channel,omitempty"`         // "message"
	IdempotencyKey string          `json:"idempotency_key,omitempty"` // "message"
	Stamp          *string         `json:"stamp,omitempty"`           // "report"
	Sighting       json.RawMessage `json:"sighting,omitempty"`        // "report"
}

// jobRequest is one call that wants a job to run.
type jobRequest struct {
	ID      string `json:"id"`      // by which the owner knows a repeat
	SentMs  int64  `json:"sent_ms"` // so that a delay lasts as meant, whatever the clocks differ by
	IsNamed bool   `json:"is_named,omitempty"`
}

// answer has the fields of all answers that this client gets.
type answer struct {
	Answer string
	Job    string          // "accepted"
	IsNew  bool            `json:"is_new"` // "accepted" and "delivered"
	Status json.RawMessage // "described"
	// Mismatch says why the "accepted" job will not do the call's work.
	Mismatch string
	Counts   bool // "signalled"

	Code, Message string                     // "refused"
	Facts         map[string]json.RawMessage // "refused"
}

func (a answer) refusal() error {
	detail := &pb.ErrorDetail{
		Code:    pb.ErrorCode(pb.ErrorCode_value["ERROR_CODE_"+a.Code]),
		Message: a.Message,
		Facts:   map[string]string{},
	}
	for name, value := range a.Facts {
		var text string
		if json.Unmarshal(value, &text) != nil {
			text = string(value)
		}
		detail.Facts[name] = text
	}
	return errorOf(detail).withOutcome(false)
}

func (a answer) unexpected() error {
	return errorf(ErrUnsupportedFormat, "the owner of a job has answered %q", a.Answer).withOutcome(true)
}

// ask returns the answer to a command. A refusal is an error.
func (t *Tasks) ask(ctx context.Context, order command) (answer, error) {
	c := t.producer.client
	id, err := c.partitionOfKey(ctx, t.prefix+"state", "job:"+order.Job)
	if err != nil {
		return answer{}, err
	}
	encoded, err := encodeJSON(order)
	if err != nil {
		return answer{}, errorf(ErrInvalidRequest, "the command cannot be encoded").because(err)
	}
	var value []byte
	err = c.callLeader(ctx, "a command about job "+order.Job, id,
		func(ctx context.Context, connection *grpc.ClientConn) (err error) {
			value, err = sendCommand(ctx, connection, id, encoded)
			return err
		})
	if err != nil {
		return answer{}, err
	}
	var told answer
	if json.Unmarshal(value, &told) != nil {
		return answer{}, told.unexpected()
	}
	if told.Answer == "refused" {
		return answer{}, told.refusal()
	}
	return told, nil
}

// sendCommand repeats a command for as long as the owner says that it is still at work. The owner waits
// before it says so.
func sendCommand(
	ctx context.Context,
	connection *grpc.ClientConn,
	id partitionID,
	encoded []byte,
) ([]byte, error) {
	stream, err := pb.NewKeyServiceClient(connection).Use(ctx)
	if err != nil {
		return nil, errorOfCall(ctx, err, nil)
	}
	for number := uint64(1); ; number++ {
		commands := &pb.JobCommands{
			TopicId: []byte(id.topicID), Partition: id.number, FirstId: number, Commands: [][]byte{encoded},
		}
		_ = stream.Send(&pb.KeyRequest{Commands: []*pb.JobCommands{commands}}) // Recv has a failure's reason
		var response *pb.KeyResponse
		for len(response.GetResults()) == 0 {
			if response, err = stream.Recv(); err != nil {
				return nil, errorOfCall(ctx, err, stream.Trailer())
			}
		}
		result := response.Results[0]
		if result.Error != nil {
			refusal, hasBegun := errorOf(result.Error), number > 1
			return nil, refusal.withOutcome(refusal.unknown || hasBegun)
		}
		if result.Outcome == pb.KeyOutcome_KEY_OUTCOME_READ {
			return result.Value, nil
		}
	}
}

// askToStart is ask for a command that gives a job a message. An owner creates no topic, so if it lacks that
// of the call, this creates it and asks again.
func (t *Tasks) askToStart(ctx context.Context, order command, call jobCall) (answer, error) {
	c := t.producer.client
	for failures := 0; ; failures++ {
		told, err := t.ask(ctx, order)
		if !errors.Is(err, ErrUnknownTopic) || c.view.Load().topics[t.prefix+"state"] == nil {
			return told, err
		}
		if failures > 0 { // the owner's broker is behind, or this client is
			pause(ctx, c.view.Load(), failures)
		}
		if err := t.ensureTopics(ctx, call); err != nil {
			return answer{}, asError(err).withOutcome(false)
		}
		if ctx.Err() != nil {
			return answer{}, timedOut(ctx, "starting job "+order.Job, err)
		}
	}
}

// ensureTopics creates the queue of a call, and the topic of its priority.
func (t *Tasks) ensureTopics(ctx context.Context, call jobCall) error {
	c, queue := t.producer.client, t.queueOf(call.Lane)
	if err := t.ensureQueue(ctx, queue); err != nil || call.Priority == "" || call.Priority == Normal {
		return err
	}
	topic, err := c.topic(ctx, queue)
	if err == nil {
		_, err = c.priorityTopic(ctx, topic, call.Priority)
	}
	return err
}
