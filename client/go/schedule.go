package millpond

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

// scheduler numbers a producer's requests to one partition of __scheduled, one at a time (rule S1).
type scheduler struct {
	producerID int64
	sequence   int32
}

func (p *Producer) schedule(ctx context.Context, topic *pb.Topic, r *Record, s sending) (Delivery, error) {
	message := &pb.MessageToSchedule{
		TopicId: topic.TopicId, Id: s.scheduleID, Key: r.Key, Value: r.Value,
		When: &pb.MessageToSchedule_DelayMs{DelayMs: int64((s.delay-1)/time.Millisecond) + 1},
	}
	for _, header := range r.Headers {
		message.Headers = append(message.Headers, &pb.ScheduledHeader{Name: header.Name, Value: header.Value})
	}
	if s.priority != "" {
		message.Priority = proto.Uint32(uint32(slices.Index(priorities, s.priority)))
	}
	shard, err := scheduleShard(p.client.view.Load(), topic, message)
	if err != nil {
		return Delivery{}, err
	}
	if p.ctx.Err() != nil {
		return Delivery{}, errorf(ErrClientClosed, "the producer is closed")
	}
	ctx, cancel := p.client.limited(ctx)
	defer cancel()
	var turn *scheduler
	select {
	case turn = <-p.schedulers[shard]:
		defer func() { p.schedulers[shard] <- turn }()
	case <-ctx.Done():
		return Delivery{}, timedOut(ctx, "scheduling", nil)
	}
	id, err := p.client.schedule(ctx, &pb.ScheduleRequest{
		Partition: uint32(shard), ProducerId: turn.producerID, Sequence: turn.sequence,
		Messages: []*pb.MessageToSchedule{message},
	})
	if err != nil {
		*turn = scheduler{
			producerID: newProducerID(),
		} // the next request must not pass for a retry of this one
		return Delivery{}, err
	}
	turn.sequence = (turn.sequence + 1) & math.MaxInt32
	b := &outBatch{done: make(chan struct{}), ack: Ack{topic.Name, -1, -1, id}}
	close(b.done)
	return Delivery{batch: b}, nil
}

// scheduleShard keeps the messages for one partition with one coordinator, and so in order (rule Q7).
func scheduleShard(v *view, topic *pb.Topic, message *pb.MessageToSchedule) (int, error) {
	if message.Id != "" {
		return v.shard(topic.Name + "/" + message.Id), nil
	}
	if message.Key == nil && len(topic.Partitions) > 1 {
		return rand.N(coordinators), nil
	}
	number, err := partitionFor(topic.Config["key_hash"], message.Key, len(topic.Partitions))
	if err != nil {
		return 0, err
	}
	for _, a := range ancestors(topic, uint32(number)) { // so that a growth changes nothing here
		number = int(a.id.number)
	}
	return v.shard(topic.Name + "/partition " + strconv.Itoa(number)), nil
}

func (c *Client) schedule(ctx context.Context, request *pb.ScheduleRequest) (id string, err error) {
	route := func(v *view) uint32 { return v.coordinator("__scheduled", int(request.Partition)) }
	err = c.call(ctx, "scheduling", route, func(ctx context.Context, connection *grpc.ClientConn) error {
		response, err := pb.NewScheduleServiceClient(connection).Schedule(ctx, request)
		if err != nil {
			return err
		}
		if response.Error != nil {
			refusal := errorOf(response.Error)
			if isBehind(refusal) && c.view.Load().byID[string(request.Messages[0].TopicId)] != nil {
				return errorf(ErrNotLeader, "the coordinator is not ready").because(refusal)
			}
			return refusal
		}
		for _, scheduled := range response.Scheduled {
			id = scheduled.Id
		}
		return nil
	})
	return id, err
}
