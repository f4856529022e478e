package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

const (
	// storedValues is the number of large values below election/.
	storedValues = 20
	// changingKey is the oldest of those keys, and therefore leads the election.
	changingKey = "election/0"
	// changes is the number of writes to changingKey while the responses are unread.
	changes        = 25
	changeInterval = 200 * time.Millisecond
	// unreadConnections is the number of connections among which the gRPC calls are divided.
	unreadConnections = 20
	// windowBytes is the amount that the client accepts on an HTTP/2 stream.
	windowBytes = 64 << 10
)

// opener starts the call with the given number and leaves it open. It returns whether a successful response has begun.
type opener func(number int) bool

// leaveUnread starts the calls of the named load, and keeps them open while another client writes.
func leaveUnread(name string) {
	writer := connect(writerDialer)
	for number := range storedValues {
		check(putLargeValue(writer, fmt.Sprint("election/", number)))
	}
	open := newOpener(name, writer)
	var begun atomic.Int64
	for number := range *calls {
		go func() {
			if open(number) {
				begun.Add(1)
			}
		}()
	}
	for range changes {
		time.Sleep(changeInterval)
		if err := putLargeValue(writer, changingKey); err != nil {
			log.Fatalf("a put of 1 MB from another address has failed: %v", err)
		}
	}
	if begun.Load() == 0 {
		log.Fatal("no response has begun")
	}
	fmt.Printf("%d of %d responses began\n", begun.Load(), *calls)
}

func newOpener(name string, writer *grpc.ClientConn) opener {
	list := &pb.RangeRequest{Key: []byte("election/"), RangeEnd: []byte("election0")}
	watch := watchRequest(changingKey)
	switch name {
	case "unread-lists":
		return grpcOpener("/etcdserverpb.KV/Range", list)
	case "unread-range-streams":
		return grpcOpener("/etcdserverpb.KV/RangeStream", list)
	case "unread-watches":
		return grpcOpener("/etcdserverpb.Watch/Watch", watch)
	case "unread-snapshots":
		return grpcOpener("/etcdserverpb.Maintenance/Snapshot", &pb.SnapshotRequest{})
	case "unread-observers":
		// This message has the encoding of LeaderRequest, which only the module of etcd's server defines.
		return grpcOpener("/v3electionpb.Election/Observe", wrapperspb.String("election"))
	case "unread-renewals":
		grant := &pb.LeaseGrantRequest{TTL: 3600}
		return renewalOpener(must(pb.NewLeaseClient(writer).LeaseGrant(context.Background(), grant)).ID)
	case "unread-json-lists":
		return jsonOpener("/v3/kv/range", list)
	case "unread-json-watches":
		return jsonOpener("/v3/watch", watch.RequestUnion)
	}
	log.Fatalf("there is no load named %q", name)
	return nil
}

func grpcOpener(method string, request any) opener {
	var conns []*grpc.ClientConn
	for range unreadConnections {
		conns = append(conns, connect(loadDialer, grpc.WithStaticStreamWindowSize(windowBytes)))
	}
	_, isWatch := request.(*pb.WatchRequest)
	description := &grpc.StreamDesc{ServerStreams: true, ClientStreams: isWatch}
	return func(number int) bool {
		stream, err := conns[number%len(conns)].NewStream(context.Background(), description, method)
		if err != nil {
			return false
		}
		if err := stream.SendMsg(request); err != nil {
			return false
		}
		header, _ := stream.Header()
		return header != nil
	}
}

// jsonOpener gives each call its own HTTP/1.1 connection.
func jsonOpener(path string, request any) opener {
	body := must(json.Marshal(request))
	client := &http.Client{Transport: &http.Transport{DialContext: loadDialer.DialContext}}
	return func(int) bool {
		return post(client, path, "application/json", bytes.NewReader(body))
	}
}

// renewalOpener sends renewals for as long as the server accepts them. It writes them in batches through plain HTTP/2,
// because grpc-go would need minutes for enough of these small messages.
func renewalOpener(lease int64) opener {
	message := must((&pb.LeaseKeepAliveRequest{ID: lease}).Marshal())
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))
	batch := bytes.Repeat(append(prefix, message...), 1000)
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	client := &http.Client{Transport: &http.Transport{
		DialContext:     loadDialer.DialContext,
		Protocols:       &protocols,
		MaxConnsPerHost: unreadConnections,
		HTTP2:           &http.HTTP2Config{MaxReceiveBufferPerStream: windowBytes},
	}}
	return func(int) bool {
		body, requests := io.Pipe()
		go func() {
			var err error
			for err == nil {
				_, err = requests.Write(batch)
			}
		}()
		return post(client, "/etcdserverpb.Lease/LeaseKeepAlive", "application/grpc", body)
	}
}

// post returns whether a successful response has begun. It neither reads nor closes that response.
func post(client *http.Client, path, contentType string, body io.Reader) bool {
	response, err := client.Post("http://"+*endpoint+path, contentType, body)
	return err == nil && response.StatusCode == http.StatusOK && response.Header.Get("Grpc-Status") == ""
}
