// Command overload exercises Kontiki's limit on the memory for clients, and times large puts.
// `cargo xtask bench overload` starts it, and benches/src/targets/overload/mod.rs describes the method.
//
// It prints one line about what the client has seen, and fails if the load has not reached the server. The server must
// be on loopback. The load comes from 127.0.0.2, so that the server can tell it from other clients.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"net"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

var (
	endpoint    = flag.String("endpoint", "", "the server's HOST:PORT")
	loadName    = flag.String("load", "", "the name of the load")
	calls       = flag.Int("calls", 1000, "the number of puts or unread responses")
	connections = flag.Int("connections", 1, "the number of connections, for the load puts")
	mayFail     = flag.Bool("may-fail", false, "let the server end calls of the load puts")
)

var (
	loadDialer = &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	// writerDialer belongs to the client that writes the data which the load reads.
	writerDialer = &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 3)}}
	largeValue   = []byte(strings.Repeat("v", 1_000_000))
)

func main() {
	log.SetFlags(0)
	flag.Parse()
	switch *loadName {
	case "puts":
		sendPuts()
	case "time-sequential-puts":
		fmt.Println(timePuts(putSequentially).Microseconds())
	case "time-concurrent-puts":
		fmt.Println(timePuts(putConcurrently).Microseconds())
	case "close-watchers":
		closeFullConnection("watchers", watchersMax, addWatchers)
	case "close-streams":
		closeFullConnection("streams", streamsMax, addStreams)
	default:
		leaveUnread(*loadName)
	}
}

// connect returns an established connection. Unlike clientv3, it does not repeat calls that the server has ended.
func connect(dialer *net.Dialer, options ...grpc.DialOption) *grpc.ClientConn {
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return dialer.DialContext(ctx, "tcp", address)
	}
	options = append(options, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn := must(grpc.NewClient("passthrough:///"+*endpoint, options...))
	must(pb.NewKVClient(conn).Range(context.Background(), &pb.RangeRequest{Key: []byte("missing")}))
	return conn
}

func watchRequest(key string) *pb.WatchRequest {
	create := &pb.WatchCreateRequest{Key: []byte(key)}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
