package millpond

import (
	"errors"
	"net"
	"testing"

	"google.golang.org/grpc"

	"millpond.invalid/millpond/internal/pb"
)

// namedCluster tells only its id.
type namedCluster struct {
	pb.UnimplementedMetadataServiceServer
	id string
}

func (n namedCluster) Watch(_ *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.MetadataUpdate]) error {
	cluster := &pb.ClusterMetadata{ClusterId: []byte(n.id), CurrentFeatureLevel: previousLevel}
	err := stream.Send(&pb.MetadataUpdate{Changed: cluster})
	<-stream.Context().Done()
	return err
}

func TestBootstrapAddressesOfDifferentClustersAreRefused(t *testing.T) {
	t.Setenv("MILLPOND_CA", "")
	t.Setenv("MILLPOND_TOKEN", "")
	listen := func() net.Listener {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		t.Cleanup(func() { listener.Close() })
		return listener
	}
	serve := func(id string) string {
		listener, server := listen(), grpc.NewServer()
		pb.RegisterMetadataServiceServer(server, namedCluster{id: id})
		go server.Serve(listener)
		t.Cleanup(server.Stop)
		return listener.Addr().String()
	}
	connect := func(bootstrap string) error {
		client, err := Connect(t.Context(), bootstrap)
		if err != nil {
			return err
		}
		return client.Close()
	}
	first, silent := serve("a"), listen().Addr().String()
	equal(t, connect(first+","+serve("a")+","+silent), nil)
	mixed, err := first+","+serve("b"), error(nil)
	for tries := 0; err == nil && tries < 20; tries++ { // on a busy machine, an answer may be too late
		err = connect(mixed)
	}
	equal(t, errors.Is(err, ErrInvalidConfig), true)
}
