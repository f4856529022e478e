package main

import (
	"context"
	"log"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// watch is one Watch stream with one watch on key.
type watch struct {
	stream pb.Watch_WatchClient
	// hasEnded is true if the server has ended the stream or canceled the watch.
	hasEnded bool
	// isComplete is true if every event has arrived, up to that of lastValue.
	isComplete bool
}

// openWatch returns a watch that the member has confirmed. The key must not exist yet.
func openWatch(observed context.Context, member *grpc.ClientConn) *watch {
	stream, err := pb.NewWatchClient(member).Watch(observed)
	if err != nil {
		log.Fatalf("cannot open a watch stream before the fault: %v", err)
	}
	// If the stream has ended, Recv returns the reason.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)},
	}})
	if response, err := stream.Recv(); err != nil || !response.Created || response.Canceled {
		log.Fatalf("cannot create a watch before the fault: %v, %v", response, err)
	}
	return &watch{stream: stream}
}

// follow receives events until that of lastValue arrives, the watch ends, or observed ends.
func (w *watch) follow(observed context.Context) {
	var version int64
	hasGap := false
	for {
		response, err := w.stream.Recv()
		if err != nil || response.Canceled {
			log.Printf("the watch gets no event after version %d: %v, %v", version, response, err)
			w.hasEnded = observed.Err() == nil
			return
		}
		for _, event := range response.Events {
			if event.Kv.Version != version+1 {
				log.Printf("the watch got version %d after version %d", event.Kv.Version, version)
				hasGap = true
			}
			version = event.Kv.Version
			if string(event.Kv.Value) == lastValue {
				w.isComplete = !hasGap
				return
			}
		}
	}
}
