// Command watches counts the watches that a fault on one member ends for good or leaves silent.
// `cargo xtask bench outages` builds it twice, with go.mod and with clientv3-3.5.mod, and runs both programs beside
// the command outage. benches/src/targets/outages/watches.rs defines the counts.
//
// The program prints "ready" when all watches are open on the member that will have the fault. It answers the first line
// on its standard input with the numbers of silent watches, and the second with the numbers of those that have ended for
// good. Each answer has a number for each of four groups:
//
//   - all endpoints, and a leader is required;
//   - all endpoints, and no leader is required;
//   - one endpoint, and a leader is required;
//   - one endpoint, and no leader is required.
//
// The reason for the end of each watch is logged to the standard error.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"kontiki/tests/clients/outage/certs"
)

const (
	// These three are kube-apiserver's settings.
	dialTimeout      = 20 * time.Second
	keepAliveTime    = 30 * time.Second
	keepAliveTimeout = 10 * time.Second

	// writeInterval is long, so that the events do not disturb the other figures of the measurement.
	writeInterval = time.Second
)

// key differs between the two builds, so that each gets only the events of its own writes.
var key = "/watched/" + version.Version

func main() {
	endpoints := flag.String("endpoints", "", "HOST:PORT of all members, separated by commas; the first will have the fault")
	certificates := flag.String("certificates", "", "directory with ca.crt, client.crt and client.key")
	groupSize := flag.Int("group-size", 4, "number of watches in each group")
	delayMax := flag.Duration("delay-max", 5*time.Second, "time after a write from which a watch without its event is silent")
	flag.Parse()
	log.SetFlags(log.Lmicroseconds | log.LUTC | log.Lmsgprefix)
	log.SetPrefix("clientv3 " + version.Version + ": ")

	setup := time.AfterFunc(dialTimeout, func() { log.Fatal("the watches do not reach the member that will have the fault") })
	members := strings.Split(*endpoints, ",")
	direct := connect(*certificates, members[0])
	first, err := direct.Put(context.Background(), key, "")
	if err != nil {
		log.Fatalf("cannot write to %s before the fault: %v", members[0], err)
	}
	var groups [][]*watch
	for _, client := range []*clientv3.Client{connect(*certificates, members...), direct} {
		for _, requiresLeader := range []bool{true, false} {
			var group []*watch
			for range *groupSize {
				group = append(group, openWatch(client, requiresLeader, first.Header.MemberId))
			}
			groups = append(groups, group)
		}
	}
	var writes writer
	go writes.run(connect(*certificates, members[1]), *delayMax)
	setup.Stop()
	fmt.Println("ready")

	input := bufio.NewScanner(os.Stdin)
	if !input.Scan() {
		log.Fatal("the input has ended during the fault")
	}
	due := writes.due.Load()
	if writes.latest.Load() == due {
		log.Fatalf("cannot tell which watches are silent, because %s has accepted no write for %v", members[1], *delayMax)
	}
	printCounts(groups, func(w *watch) bool { return w.isSilent(due) })
	if !input.Scan() {
		log.Fatal("the input has ended during the recovery")
	}
	printCounts(groups, func(w *watch) bool { return w.hasEnded.Load() })
}

// writer changes the watched key through a healthy member.
type writer struct {
	// latest is the revision of the last acknowledged write.
	latest atomic.Int64
	// due is the revision of the last write whose event every open watch should have by now.
	due atomic.Int64
}

func (w *writer) run(client *clientv3.Client, delayMax time.Duration) {
	for range time.Tick(writeInterval) {
		ctx, cancel := context.WithTimeout(context.Background(), writeInterval)
		response, err := client.Put(ctx, key, "")
		cancel()
		if err == nil {
			w.latest.Store(response.Header.Revision)
			time.AfterFunc(delayMax, func() { w.due.Store(response.Header.Revision) })
		}
	}
}

// printCounts prints one line with the number of matching watches in each group.
func printCounts(groups [][]*watch, matches func(*watch) bool) {
	var counts []any
	for _, group := range groups {
		count := 0
		for _, w := range group {
			if matches(w) {
				count++
			}
		}
		counts = append(counts, count)
	}
	fmt.Println(counts...)
}

func connect(certificates string, endpoints ...string) *clientv3.Client {
	tlsConfig := certs.Load(certificates)
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, TLS: tlsConfig, Logger: zap.NewNop(),
		DialTimeout: dialTimeout, DialKeepAliveTime: keepAliveTime, DialKeepAliveTimeout: keepAliveTimeout,
		DialOptions: []grpc.DialOption{grpc.WithStatsHandler(slowRetry{})},
	})
	if err != nil {
		log.Fatalf("cannot create a client for %v: %v", endpoints, err)
	}
	return client
}
