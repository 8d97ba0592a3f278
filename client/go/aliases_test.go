package millpond

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// firstBroker responds as broker 1.
type firstBroker struct{ namedCluster }

func (firstBroker) Describe(context.Context, *pb.DescribeRequest) (*pb.ClusterMetadata, error) {
	return &pb.ClusterMetadata{ToldBy: 1}, nil
}

func TestACallMovesToAnAliasWhenItsAddressFails(t *testing.T) {
	t.Setenv("MILLPOND_CA", "")
	t.Setenv("MILLPOND_TOKEN", "")
	servers := map[string]*grpc.Server{}
	serve := func() string {
		listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
		pb.RegisterMetadataServiceServer(server, firstBroker{namedCluster{id: "a"}})
		go server.Serve(listener)
		t.Cleanup(server.Stop)
		servers[targetScheme+listener.Addr().String()] = server
		return listener.Addr().String()
	}
	client := &Client{
		ctx: t.Context(), timeout: attemptTimeout, signIn: credentialOfEnvironment,
		connections: map[string]*grpc.ClientConn{}, addresses: map[uint32]chosenAddress{},
	}
	equal(t, client.configure(serve()+","+serve()), nil)
	client.view.Store(&view{brokers: map[uint32]*pb.Broker{1: {Address: serve()}}})
	describeAndStop := func(ctx context.Context, connection *grpc.ClientConn) error {
		_, err := pb.NewMetadataServiceClient(connection).Describe(ctx, &pb.DescribeRequest{})
		if err == nil {
			servers[connection.Target()].Stop()
		}
		return err
	}
	for range servers {
		equal(t, client.call(t.Context(), "describing", func(*view) uint32 { return 1 }, describeAndStop), nil)
	}
	for _, connection := range client.connections {
		connection.Close()
	}
}
