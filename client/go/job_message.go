package millpond

import (
	"context"
	"encoding/json"
	"errors"
	"strconv"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// place is where a message is, by the name that a job's owner has for it.
type place string

const (
	nowhere        place = ""
	placeScheduled place = "scheduled" // it is not in its topic yet
	placeReady     place = "ready"
	placeLeased    place = "leased"
	placeWaiting   place = "waiting"
	placeDead      place = "dead"
	placeSettled   place = "settled"
)

var places = map[pb.WorkState]place{
	pb.WorkState_WORK_STATE_READY:   placeReady,
	pb.WorkState_WORK_STATE_LEASED:  placeLeased,
	pb.WorkState_WORK_STATE_WAITING: placeWaiting,
	pb.WorkState_WORK_STATE_DEAD:    placeDead,
	pb.WorkState_WORK_STATE_SETTLED: placeSettled,
}

// jobMessage is what a search for a job's message has found.
type jobMessage struct {
	place     place
	value     []byte
	failures  int
	reason    string // of the latest failure
	isDelayed bool   // it waits for a time, and not for a slot of its limit
	hasBegun  bool   // it is leased, and not merely prefetched
}

// sighting returns what an owner has to know about the message.
func (m jobMessage) sighting() json.RawMessage {
	if m.place == nowhere {
		return json.RawMessage("null")
	}
	return must(encodeJSON(map[string]any{"place": m.place, "failures": m.failures, "reason": m.reason}))
}

// findMessage returns the message with a key, among those of a queue that have these priorities.
func (c *Client) findMessage(
	ctx context.Context,
	queue string,
	tiers []Priority,
	key string,
) (jobMessage, error) {
	// Most messages were never scheduled. One that is produced meanwhile is found by the third search.
	message, err := c.findProduced(ctx, queue, tiers, key)
	if err == nil && message.place == nowhere {
		message, err = c.findScheduled(ctx, queue, key)
	}
	if err == nil && message.place == nowhere {
		message, err = c.findProduced(ctx, queue, tiers, key)
	}
	return message, err
}

// findProduced asks the dead letters last, since a message is settled only after its letter is produced
// (rules Q9 and Q14).
func (c *Client) findProduced(
	ctx context.Context,
	queue string,
	tiers []Priority,
	key string,
) (jobMessage, error) {
	for _, priority := range tiers {
		topic := priority.topic(queue)
		message, err := c.findInTopic(ctx, queue, topic, key)
		if err != nil {
			return jobMessage{}, err
		}
		if message.place != nowhere && message.place != placeDead && message.place != placeSettled {
			return message, nil
		}
		letter, err := c.findInTopic(ctx, queue, topic+deadLetters, key)
		if err != nil || letter.place != nowhere {
			return letter, err
		}
		if message.place != nowhere {
			return message, nil
		}
	}
	return jobMessage{}, nil
}

// findInTopic asks all partitions, since a producer may have chosen any. It prefers an unsettled message.
func (c *Client) findInTopic(ctx context.Context, group, topic, key string) (message jobMessage, err error) {
	known, err := c.topic(ctx, topic)
	if err != nil && !errors.Is(err, ErrUnknownTopic) {
		return jobMessage{}, err
	}
	for n := range known.GetPartitions() {
		request := &pb.FindWorkRequest{
			Group:     group,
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
			return jobMessage{}, err
		}
		if places[found.State] == nowhere {
			continue
		}
		if message, err = messageOf(found); err != nil || message.place != placeSettled {
			return message, err
		}
	}
	return message, nil
}

func messageOf(found *pb.FindWorkResponse) (jobMessage, error) {
	b, _, refusal := decodeBatch(found.Batches)
	if refusal != nil {
		return jobMessage{}, refusal
	}
	if len(b.records) == 0 {
		return jobMessage{}, errorf(ErrCorruptBatch, "a message that was found has no record")
	}
	record, listed := b.records[0], found.GetMessage()
	message := jobMessage{
		place: places[found.State], value: record.Value,
		failures: int(listed.GetFailures()), reason: listed.GetReason(),
		isDelayed: listed.GetDueMs() != 0, hasBegun: found.Begun,
	}
	attempts, err := strconv.Atoi(string(record.Header("millpond-dead-attempts")))
	if isLetter := err == nil; isLetter && message.place == placeDead {
		message.failures = attempts
		message.reason = string(record.Header("millpond-dead-reason"))
	}
	return message, nil
}

// viewWithSchedules returns a view that has a topic and __scheduled, or nil if one of them does not exist.
func (c *Client) viewWithSchedules(ctx context.Context, topic string) (*view, error) {
	if c.view.Load().topics["__scheduled"] == nil { // to ask for it by name needs a right on the cluster
		if err := c.catchUp(ctx, topic); err != nil {
			return nil, err
		}
	}
	v := c.view.Load()
	if v.topics["__scheduled"] == nil || v.topics[topic] == nil {
		return nil, nil
	}
	return v, nil
}

func (c *Client) findScheduled(ctx context.Context, topic, id string) (message jobMessage, err error) {
	v, err := c.viewWithSchedules(ctx, topic)
	if v == nil {
		return jobMessage{}, err
	}
	shard := v.shard(topic + "/" + id)
	request := &pb.FindScheduledRequest{Partition: uint32(shard), TopicId: v.topics[topic].TopicId, Id: id}
	err = c.callLeader(ctx, "finding a job", idOf(v.topics["__scheduled"], shard),
		func(ctx context.Context, connection *grpc.ClientConn) error {
			response, err := pb.NewScheduleServiceClient(connection).Find(ctx, request)
			if found := response.GetMessage(); found != nil {
				message = jobMessage{place: placeScheduled, value: found.Value}
			}
			return err
		})
	return message, err
}
