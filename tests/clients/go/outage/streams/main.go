// Command streams is a client that never reopens a stream, like most libraries for Python, Rust and C++. It holds one
// Watch and one LeaseKeepAlive stream on the member that will have a fault, and neither requires a leader.
// `cargo xtask bench outages` runs it, and benches/src/targets/outages/streams.rs defines its losses.
//
// The program prints "ready" when the member has answered on both streams. A line on its standard input says that the
// fault is over. The program then waits for one more event and one more renewal, and prints a line with 1 or 0 for each
// of these losses:
//
//   - the watch has ended;
//   - the stream of renewals has ended;
//   - an event is missing;
//   - the lease is lost.
//
// The reason for each loss is logged to the standard error.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"kontiki/tests/clients/outage/certs"
)

const (
	setupTimeout = 20 * time.Second
	warmUp       = time.Second
	// writeInterval is the time between two writes, which go through the faulty member and a healthy one in turn.
	writeInterval = 200 * time.Millisecond
	writeTimeout  = 2 * time.Second

	key = "/streams"
	// lastValue is written only after the fault.
	lastValue = "last"
)

func main() {
	endpoints := flag.String("endpoints", "", "HOST:PORT of all members, separated by commas; the first will have the fault")
	certificates := flag.String("certificates", "", "directory with ca.crt, client.crt and client.key")
	recoveryTimeout := flag.Duration("recovery-timeout", 30*time.Second, "longest wait after the end of the fault")
	valueBytes := flag.Int("value-bytes", 3000, "size of each value")
	flag.Parse()
	log.SetFlags(log.Lmicroseconds | log.LUTC | log.Lmsgprefix)
	log.SetPrefix("streams: ")

	setup := time.AfterFunc(setupTimeout, func() { log.Fatal("the member does not answer before the fault") })
	members := strings.Split(*endpoints, ",")
	faulty, healthy := connect(*certificates, members[0]), connect(*certificates, members[1])
	observed, abandon := context.WithCancel(context.Background())
	defer abandon()
	fault, endFault := context.WithCancel(observed)
	defer endFault()
	watch, lease := openWatch(observed, faulty), openLease(observed, faulty)
	var streams sync.WaitGroup
	streams.Go(func() { watch.follow(observed) })
	streams.Go(func() { lease.hold(observed, fault) })
	go writeInTurn(fault, strings.Repeat("v", *valueBytes), faulty, healthy)
	time.Sleep(warmUp)
	setup.Stop()
	fmt.Println("ready")

	if !bufio.NewScanner(os.Stdin).Scan() {
		log.Fatal("the input has ended during the fault")
	}
	endFault()
	time.AfterFunc(*recoveryTimeout, abandon)
	for put(observed, healthy, lastValue) != nil {
		if observed.Err() != nil {
			log.Fatalf("cannot tell whether events are missing, because %s accepts no write after the fault", members[1])
		}
		time.Sleep(writeInterval)
	}
	streams.Wait()
	fmt.Println(oneIf(watch.hasEnded), oneIf(lease.hasEnded), oneIf(!watch.isComplete), oneIf(!lease.hasSurvived))
}

// writeInTurn changes the watched key through each of members in turn, until running ends. The outcomes do not matter,
// because the versions in the events show whether one is missing.
func writeInTurn(running context.Context, value string, members ...*grpc.ClientConn) {
	for turn := 0; running.Err() == nil; turn++ {
		go put(running, members[turn%len(members)], value)
		time.Sleep(writeInterval)
	}
}

func put(ctx context.Context, member *grpc.ClientConn, value string) error {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	_, err := pb.NewKVClient(member).Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
	return err
}

func oneIf(condition bool) int {
	if condition {
		return 1
	}
	return 0
}

func connect(certificates, endpoint string) *grpc.ClientConn {
	tlsConfig := certs.Load(certificates)
	connection, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(credentials.NewTLS(tlsConfig)), grpc.WithNoProxy())
	if err != nil {
		log.Fatalf("cannot create a client for %s: %v", endpoint, err)
	}
	return connection
}
