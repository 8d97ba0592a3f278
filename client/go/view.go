package millpond

import (
	"bytes"
	"context"
	"encoding/hex"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/crypto/blake2b"
	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// coordinators is the number of partitions of __groups and of __scheduled.
const coordinators = 16

// view is one version of the cluster's metadata. It never changes.
type view struct {
	clusterID, tenant string
	version           int64
	batchBytesMax     int
	featureLevel      uint32
	aheadMs           int64 // how far this machine's clock is ahead of the cluster's, if it is
	brokers           map[uint32]*pb.Broker
	topics            map[string]*pb.Topic // by name
	byID              map[string]*pb.Topic
	outdated          chan struct{} // closed when the client has a newer view
}

// previousLevel is the feature level of the previous release, and the lowest that this client works with.
const previousLevel = 28

// partitionID names a partition. A topic that is made anew has another id.
type partitionID struct {
	topicID string
	number  uint32
}

// updated returns the view after an update of a watch.
func (v *view) updated(update *pb.MetadataUpdate) *view {
	changed := update.Changed
	next := &view{
		clusterID: hex.EncodeToString(changed.ClusterId), tenant: changed.Tenant, version: changed.Version,
		batchBytesMax: int(changed.BatchBytesMax), featureLevel: changed.CurrentFeatureLevel,
		brokers: map[uint32]*pb.Broker{}, topics: map[string]*pb.Topic{}, byID: map[string]*pb.Topic{},
		outdated: make(chan struct{}),
	}
	if changed.NowMs != 0 {
		next.aheadMs = max(0, time.Now().UnixMilli()-changed.NowMs)
	}
	for _, broker := range changed.Brokers {
		next.brokers[broker.Id] = broker
	}
	maps.Copy(next.topics, v.topics)
	for _, id := range update.RemovedTopicIds {
		delete(next.topics, v.byID[string(id)].GetName())
	}
	for _, topic := range changed.Topics {
		next.topics[topic.Name] = topic
	}
	for _, topic := range next.topics {
		next.byID[string(topic.TopicId)] = topic
	}
	return next
}

// partition returns nil for one that does not exist. The leader of that is 0, which stands for none.
func (v *view) partition(id partitionID) *pb.Partition {
	if partitions := v.byID[id.topicID].GetPartitions(); int(id.number) < len(partitions) {
		return partitions[id.number]
	}
	return nil
}

func (v *view) leader(id partitionID) uint32 { return v.partition(id).GetLeader() }

func idOf(topic *pb.Topic, number int) partitionID {
	return partitionID{string(topic.TopicId), uint32(number)}
}

// anyBroker returns a running broker, or 0.
func (v *view) anyBroker() uint32 {
	ids := slices.DeleteFunc(slices.Collect(maps.Keys(v.brokers)), func(id uint32) bool {
		return v.brokers[id].State != pb.BrokerState_BROKER_STATE_RUNNING
	})
	if len(ids) == 0 {
		return 0
	}
	return ids[rand.N(len(ids))]
}

// shard returns the partition of an internal topic that has a name, as the cluster spells it.
func (v *view) shard(name string) int {
	if v.tenant != "" {
		name = v.tenant + "." + name
	}
	return int(murmur3([]byte(name)) % coordinators)
}

// coordinator returns the leader of a partition of an internal topic. Any broker creates a missing one.
func (v *view) coordinator(topic string, shard int) uint32 {
	if known := v.topics[topic]; known != nil {
		return v.leader(idOf(known, shard))
	}
	return v.anyBroker()
}

// tier returns the topic with the owner's messages of a priority. A namesake does not count (rule Q8).
func (v *view) tier(owner string, priority Priority) *pb.Topic {
	main, topic := v.topics[owner], v.topics[priority.topic(owner)]
	if main == nil || topic == nil || (topic != main && !isCompanion(topic.TopicId, main.TopicId)) {
		return nil
	}
	return topic
}

// withPriorities returns these topics and their priority topics, sorted. For "emails.dlq", those are the dead
// letters of the other priorities.
func (v *view) withPriorities(topics []string) []string {
	names := slices.Clone(topics)
	for _, topic := range topics {
		owner := strings.TrimSuffix(topic, ".dlq")
		for _, priority := range priorities {
			name := priority.topic(owner) + topic[len(owner):]
			if v.tier(owner, priority) != nil && v.topics[name] != nil {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func isCompanion(id, owner []byte) bool {
	return len(id) == 16 && bytes.Equal(id[8:], digest(8, slices.Concat(id[:8], owner)))
}

func digest(size int, data []byte) []byte {
	hash := must(blake2b.New(size, nil))
	hash.Write(data)
	return hash.Sum(nil)
}

// reach returns the connection to a broker, and a context with which no other one serves the call (rules N1
// and N3).
func (c *Client) reach(
	ctx context.Context,
	v *view,
	broker uint32,
) (context.Context, *grpc.ClientConn, error) {
	if v.brokers[broker] == nil {
		return nil, nil, errorf(ErrNotLeader, "there is no leader now")
	}
	id := strconv.FormatUint(uint64(broker), 10)
	ctx = c.signed(ctx, "millpond-cluster-id", v.clusterID, "millpond-broker-id", id)
	connection, err := c.dial(c.addressOf(ctx, v, broker))
	return ctx, connection, err
}

// call makes a call at the broker that route chooses, with retries. An attempt ends when its broker is
// fenced.
func (c *Client) call(ctx context.Context, what string, route func(*view) uint32,
	attempt func(context.Context, *grpc.ClientConn) error) error {
	return c.retry(ctx, what, func(ctx context.Context, v *view) error {
		broker := route(v)
		ctx, connection, err := c.reach(ctx, v, broker)
		if err != nil {
			return err
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		result := make(chan error, 1)
		go func() { result <- attempt(ctx, connection) }()
		for {
			select {
			case err := <-result:
				c.noteResult(broker, err)
				return err
			case <-v.outdated:
				if v = c.view.Load(); v.isFenced(broker) {
					cancel()
				}
			}
		}
	})
}

// callLeader is call for a partition's leader, which may be behind this client's metadata.
func (c *Client) callLeader(ctx context.Context, what string, id partitionID,
	attempt func(context.Context, *grpc.ClientConn) error) error {
	route := func(v *view) uint32 { return v.leader(id) }
	return c.call(ctx, what, route, func(ctx context.Context, connection *grpc.ClientConn) error {
		err := attempt(ctx, connection)
		if err != nil && isBehind(asError(err)) && c.view.Load().partition(id) != nil {
			return errorf(ErrNotLeader, "the leader is not ready").because(err)
		}
		return err
	})
}

func (v *view) isFenced(broker uint32) bool {
	return v.brokers[broker] == nil || v.brokers[broker].State == pb.BrokerState_BROKER_STATE_FENCED
}
