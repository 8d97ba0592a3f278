package millpond

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// Topic describes a topic. In [Client.CreateTopic], zero values stand for the defaults: three partitions, up
// to three replicas, and a majority of them in sync.
type Topic struct {
	Name       string
	Partitions int
	Replicas   int
	MinInsync  int
	// Config has settings such as "retention_ms"; see docs/reference/configuration.md.
	Config map[string]string
}

// DeclareTopic creates a topic unless it exists. It never changes an existing topic, and returns
// [ErrInvalidConfig] if that has fewer partitions, or has never had one of the other values that are set.
func (c *Client) DeclareTopic(ctx context.Context, topic Topic) error {
	created := c.CreateTopic(ctx, topic)
	if created != nil && !errors.Is(created, ErrTopicExists) && !errors.Is(created, ErrForbidden) {
		return created
	}
	if _, err := c.topic(ctx, topic.Name); err != nil {
		return cmp.Or(created, err)
	}
	request := &pb.CheckTopicRequest{Declared: topic.request(), Version: c.view.Load().version}
	return c.admin(ctx, "checking a topic", topic.Name, func(ctx context.Context, a pb.AdminServiceClient) error {
		_, err := a.CheckTopic(ctx, request)
		return err
	})
}

// CreateTopic returns once the topic takes records, or [ErrTopicExists].
func (c *Client) CreateTopic(ctx context.Context, topic Topic) error {
	numbers := []int{topic.Partitions, topic.Replicas, topic.MinInsync}
	if slices.Min(numbers) < 0 || slices.Max(numbers) > math.MaxInt32 {
		return errorf(ErrInvalidConfig, "partitions, replicas or min_insync is out of range: %v", numbers)
	}
	topic.Partitions = cmp.Or(topic.Partitions, 3)
	return c.createTopic(ctx, topic.request())
}

func (topic Topic) request() *pb.CreateTopicRequest {
	request := &pb.CreateTopicRequest{Name: topic.Name, Partitions: uint32(topic.Partitions), Config: topic.Config}
	if replicas := uint32(topic.Replicas); replicas > 0 {
		request.Replicas = &replicas
	}
	if minInsync := uint32(topic.MinInsync); minInsync > 0 {
		request.MinInsync = &minInsync
	}
	return request
}

func (c *Client) createTopic(ctx context.Context, request *pb.CreateTopicRequest) error {
	var response *pb.TopicResponse
	err := c.admin(
		ctx,
		"creating a topic",
		request.Name,
		func(ctx context.Context, a pb.AdminServiceClient) (err error) {
			response, err = a.CreateTopic(ctx, request)
			return err
		},
	)
	if errors.Is(err, ErrTopicExists) && errors.Is(err, ErrOutcomeUnknown) { // an attempt's answer was lost
		if topic, e := c.topic(
			ctx,
			request.Name,
		); e == nil &&
			len(topic.Partitions) == int(request.Partitions) {
			return nil
		}
	}
	if err != nil {
		return err
	}
	return c.awaitVersion(ctx, response.Version)
}

// DeleteTopic deletes a topic with its records, priorities and dead letters.
func (c *Client) DeleteTopic(ctx context.Context, name string) error {
	var response *pb.DeleteTopicResponse
	err := c.admin(
		ctx,
		"deleting a topic",
		name,
		func(ctx context.Context, a pb.AdminServiceClient) (err error) {
			response, err = a.DeleteTopic(ctx, &pb.DeleteTopicRequest{Name: name})
			return err
		},
	)
	if errors.Is(err, ErrUnknownTopic) && errors.Is(err, ErrOutcomeUnknown) { // as in createTopic
		return nil
	}
	if err != nil {
		return err
	}
	return c.awaitVersion(ctx, response.Version)
}

func (c *Client) admin(ctx context.Context, what, topic string,
	attempt func(context.Context, pb.AdminServiceClient) error) error {
	if err := checkName(ErrInvalidTopicName, topic); err != nil {
		return err
	}
	return c.call(ctx, what, (*view).anyBroker, func(ctx context.Context, connection *grpc.ClientConn) error {
		return attempt(ctx, pb.NewAdminServiceClient(connection))
	})
}

// checkName refuses what protobuf cannot carry. Brokers check the rest.
func checkName(code Code, name string) error {
	if name == "" || strings.ToValidUTF8(name, "") != name {
		return errorf(code, "the name %q is empty or not UTF-8", name)
	}
	return nil
}

// isReserved reports whether a name is kept for the brokers' own topics. Debezium's heartbeats are ordinary ones.
func isReserved(topic string) bool {
	return strings.HasPrefix(topic, "__") && !strings.HasPrefix(topic, "__debezium-heartbeat.")
}

// ListTopics returns the topics that the caller may see, by name, without the brokers' own.
func (c *Client) ListTopics(ctx context.Context) ([]Topic, error) {
	if err := c.catchUp(ctx); err != nil {
		return nil, err
	}
	var topics []Topic
	known := c.view.Load().topics
	for _, name := range slices.Sorted(maps.Keys(known)) {
		if t := known[name]; !isReserved(name) {
			topics = append(topics,
				Topic{name, len(t.Partitions), int(t.Replicas), int(t.MinInsync), maps.Clone(t.Config)})
		}
	}
	return topics, nil
}

// catchUp waits until the client's metadata are as new as the controller's, or without one, any broker's.
func (c *Client) catchUp(ctx context.Context, topics ...string) error {
	var told *pb.ClusterMetadata
	describe := func(ctx context.Context, connection *grpc.ClientConn) (err error) {
		told, err = pb.NewMetadataServiceClient(connection).Describe(ctx, &pb.DescribeRequest{Topics: topics})
		return err
	}
	if err := c.call(ctx, "asking for metadata", (*view).anyBroker, describe); err != nil {
		return err
	}
	version, controller := told.Version, told.ControllerId
	if ctx, connection, err := c.reach(
		ctx,
		c.view.Load(),
		controller,
	); err == nil &&
		controller != told.ToldBy {
		ctx, cancel := context.WithTimeout(ctx, pingInterval)
		defer cancel()
		if describe(ctx, connection) == nil {
			version = max(version, told.Version)
		}
	}
	return c.awaitVersion(ctx, version)
}

// topic returns a topic, which another client may have created a moment ago.
func (c *Client) topic(ctx context.Context, name string) (*pb.Topic, error) {
	if topic := c.view.Load().topics[name]; topic != nil {
		return topic, nil
	}
	if err := checkName(ErrInvalidTopicName, name); err != nil {
		return nil, err
	}
	if err := c.catchUp(ctx, name); err != nil {
		return nil, asError(err).withOutcome(false)
	}
	if topic := c.view.Load().topics[name]; topic != nil {
		return topic, nil
	}
	return nil, errorf(ErrUnknownTopic, "there is no topic %q, or the caller may not see it", name)
}

// priorityTopic returns the topic for a priority, and creates it for its first message (rule Q8).
func (c *Client) priorityTopic(ctx context.Context, owner *pb.Topic, priority Priority) (*pb.Topic, error) {
	name := priority.topic(owner.Name)
	if c.view.Load().topics[name] == nil {
		err := c.createTopic(ctx, &pb.CreateTopicRequest{
			Name: name, CompanionOf: owner.Name, Partitions: uint32(len(owner.Partitions)),
			Replicas: &owner.Replicas, MinInsync: &owner.MinInsync, Config: owner.Config,
		})
		if err != nil && !errors.Is(err, ErrTopicExists) {
			return nil, asError(err).withOutcome(false)
		}
	}
	topic, err := c.topic(ctx, name)
	if err == nil && !isCompanion(topic.TopicId, owner.TopicId) {
		return nil, errorf(
			ErrInvalidRequest,
			"%q is a topic of its own, which no worker of %q reads",
			name,
			owner.Name,
		)
	}
	return topic, err
}
