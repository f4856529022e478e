// Command outage measures what etcd's own Go client sees of a fault on one member. The measurement "outages" in
// benches/targets runs it, and injects the fault.
//
// One client with all endpoints and kube-apiserver's settings starts a write and a linearizable read in every
// interval, without waiting for earlier ones. It also has a watch on each member. After a warm-up, the program prints
// "ready", and the next line on its standard input marks the start of the fault. It then prints one line with:
//
//   - the longest gaps between successful writes, between successful reads, and between the events of one watch;
//   - the number of failed requests;
//   - the time from which the faulty member's /readyz kept passing, and the time from which it kept failing, of which
//     at least one is the whole duration;
//   - 1 if the faulty member served a write at the end, and 0 otherwise.
//
// Times are in microseconds. The errors and the moves of the watches are logged to the standard error.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// These three are kube-apiserver's settings.
	dialTimeout      = 20 * time.Second
	keepAliveTime    = 30 * time.Second
	keepAliveTimeout = 10 * time.Second
	// requestTimeout is etcdctl's default. The library has none.
	requestTimeout = 5 * time.Second

	warmUp        = 2 * time.Second
	probeInterval = 100 * time.Millisecond
	// rewatchDelay is the time between the end of a watch and its replacement.
	rewatchDelay = 20 * time.Millisecond
	// key is the key of all requests and watches.
	key = "/outage"
	// valueBytes is typical of a Kubernetes object, and more than fits in one packet.
	valueBytes = 3000
)

func main() {
	endpoints := flag.String("endpoints", "", "client URLs of all members, separated by commas")
	victim := flag.String("victim", "", "client URL of the member that will have the fault")
	readyz := flag.String("readyz", "", "URL of that member's /readyz")
	certificates := flag.String("certificates", "", "directory with ca.crt, client.crt and client.key")
	interval := flag.Duration("interval", 20*time.Millisecond, "time between two writes, and between two reads")
	duration := flag.Duration("duration", 10*time.Second, "duration of the measurement after the start of the fault")
	flag.Parse()
	log.SetFlags(log.Lmicroseconds | log.LUTC)

	members := strings.Split(*endpoints, ",")
	client, direct := connect(*certificates, members), connect(*certificates, []string{*victim})
	value := strings.Repeat("v", valueBytes)
	watches := watchEachMember(client, len(members))
	running, stop := context.WithCancel(context.Background())
	var writes, reads, probes timeline
	var requests sync.WaitGroup
	requests.Go(func() {
		repeat(running, *interval, &writes, func(ctx context.Context) error {
			_, err := client.Put(ctx, key, value)
			return err
		})
	})
	requests.Go(func() {
		repeat(running, *interval, &reads, func(ctx context.Context) error {
			_, err := client.Get(ctx, key)
			return err
		})
	})
	go probe(running, *readyz, &probes)

	time.Sleep(warmUp)
	for _, series := range append([]*timeline{&writes, &reads, &probes}, watches...) {
		if !series.lastSucceeded() {
			log.Fatal("the cluster does not serve before the fault")
		}
	}
	fmt.Println("ready")
	if _, err := bufio.NewReader(os.Stdin).ReadString('\n'); err != nil {
		log.Fatalf("cannot read the start of the fault: %v", err)
	}
	start := time.Now()
	end := start.Add(*duration)
	log.Print("the fault starts")
	time.Sleep(*duration)
	stop()

	// The fault stays in place until the last requests have succeeded or failed.
	serves := 0
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout/2)
	defer cancel()
	if _, err := direct.Put(ctx, key, value); err == nil {
		serves = 1
	}
	requests.Wait()

	var watchGap time.Duration
	for _, events := range watches {
		watchGap = max(watchGap, events.longestGap(start, end))
	}
	fmt.Println(
		writes.longestGap(start, end).Microseconds(), reads.longestGap(start, end).Microseconds(), watchGap.Microseconds(),
		writes.countFailures("writes", start)+reads.countFailures("reads", start),
		probes.settledAfter(true, start, end).Microseconds(), probes.settledAfter(false, start, end).Microseconds(),
		serves)
}

func connect(certificates string, endpoints []string) *clientv3.Client {
	tlsConfig, err := transport.TLSInfo{
		TrustedCAFile: filepath.Join(certificates, "ca.crt"),
		CertFile:      filepath.Join(certificates, "client.crt"),
		KeyFile:       filepath.Join(certificates, "client.key"),
	}.ClientConfig()
	if err != nil {
		log.Fatalf("cannot load the certificates: %v", err)
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, TLS: tlsConfig, Logger: zap.NewNop(),
		DialTimeout: dialTimeout, DialKeepAliveTime: keepAliveTime, DialKeepAliveTimeout: keepAliveTimeout,
	})
	if err != nil {
		log.Fatalf("cannot create a client for %v: %v", endpoints, err)
	}
	return client
}

// repeat starts request in every interval until running ends, and then waits for the requests in flight.
func repeat(running context.Context, interval time.Duration, outcomes *timeline, request func(context.Context) error) {
	var inFlight sync.WaitGroup
	for ticks := time.Tick(interval); running.Err() == nil; <-ticks {
		inFlight.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
			defer cancel()
			outcomes.record(request(ctx))
		})
	}
	inFlight.Wait()
}

// probe requests url as the kubelet does, on a new connection each time, and records the answers. A refused
// connection is an answer, but silence is not: kubeadm's probe waits for longer than the measurement lasts.
func probe(running context.Context, url string, answers *timeline) {
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	for ticks := time.Tick(probeInterval); running.Err() == nil; <-ticks {
		go func() {
			response, err := client.Get(url)
			if err == nil {
				response.Body.Close()
				if response.StatusCode != http.StatusOK {
					err = fmt.Errorf("status %d", response.StatusCode)
				}
			}
			answers.record(err)
		}()
	}
}

// watchEachMember opens watch streams until it has one on each member, and returns the times of their events.
func watchEachMember(client *clientv3.Client, members int) (watches []*timeline) {
	ctx := clientv3.WithRequireLeader(context.Background())
	isWatched := map[uint64]bool{}
	for deadline := time.Now().Add(dialTimeout); len(watches) < members; time.Sleep(rewatchDelay) {
		if time.Now().After(deadline) {
			log.Fatalf("the watches reach only %d of %d members", len(watches), members)
		}
		// Each watcher has its own stream, for which the client chooses the next member.
		watcher := clientv3.NewWatcher(client)
		responses := watcher.Watch(ctx, key, clientv3.WithCreatedNotify())
		created := <-responses
		if !created.Created || isWatched[created.Header.MemberId] {
			watcher.Close()
			continue
		}
		isWatched[created.Header.MemberId] = true
		events := &timeline{}
		watches = append(watches, events)
		go follow(ctx, watcher, responses, created, events)
	}
	return watches
}

// follow records the events of a watch. If the watch ends, it continues with a new one from the next revision.
func follow(ctx context.Context, watcher clientv3.Watcher, responses clientv3.WatchChan, created clientv3.WatchResponse, events *timeline) {
	member, revision := created.Header.MemberId, created.Header.Revision
	for {
		for response := range responses {
			if err := response.Err(); err != nil {
				log.Printf("the watch on %x has ended: %v", member, err)
			}
			if len(response.Events) == 0 {
				continue
			}
			if response.Header.MemberId != member {
				log.Printf("the watch on %x has moved to %x", member, response.Header.MemberId)
			}
			member, revision = response.Header.MemberId, response.Events[len(response.Events)-1].Kv.ModRevision
			events.record(nil)
		}
		time.Sleep(rewatchDelay)
		responses = watcher.Watch(ctx, key, clientv3.WithRev(revision+1))
	}
}
