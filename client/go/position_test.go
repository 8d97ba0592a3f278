package millpond

import (
	"log/slog"
	"testing"

	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

func TestAStartHasTheEpochOfTheLogThatItWasFoundIn(t *testing.T) {
	log := &pb.PartitionOffsets{LogStart: 2, HighWatermark: 9, Epochs: map[int64]int32{2: 0, 9: 3}}
	equal(t, start{}.in(log), position{2, 3})
	equal(t, start{atEnd: true}.in(log), position{9, 3})
	equal(t, start{timeMs: proto.Int64(1)}.in(log), position{9, 3})
	equal(t, start{offset: proto.Int64(5)}.in(log), position{5, 3})
	equal(t, start{offset: proto.Int64(10)}.in(log), position{10, -1}) // it is out of range, and not lost
	log.Offset = proto.Int64(4)
	equal(t, start{timeMs: proto.Int64(1)}.in(log), position{4, 3})
	log.Epochs = nil
	equal(t, start{timeMs: proto.Int64(1)}.in(log), position{4, -1})
}

func TestAfterALossTheCommitMovesBackAndKeepsAnEpoch(t *testing.T) {
	read := position{10, 3}
	c := &cursor{position: read, marked: read, committed: read, isReady: true}
	k := &Consumer{cursors: map[partitionID]*cursor{c.id: c}}
	k.client = &Client{log: slog.New(slog.DiscardHandler)}
	k.skip(c, &pb.Fetched{DivergedAt: proto.Int64(7)})
	k.mark()
	equal(t, c.marked, position{7, 3})
}
