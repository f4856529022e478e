// Command outage measures what five kinds of client see of a fault on one member. `cargo xtask bench outages` runs
// it, and injects the fault. benches/src/targets/outages/row.rs describes the clients.
//
// After a warm-up, the program prints "ready", and the next line on its standard input marks the start of the fault.
// When the fault has been observed, the program prints one line with:
//
//   - the longest gap between the events of one watch;
//   - the time from which the faulty member's /readyz kept passing, and the time from which it kept failing, of which
//     at least one is the whole duration;
//   - 1 if the faulty member served a write at the end, and 0 otherwise.
//
// The next line of input marks the end of the fault. The program then prints a line for each client with:
//
//   - the longest gaps between successful writes, and between successful reads;
//   - the number of failed requests;
//   - 1 if the client has lost its lease, and 0 otherwise;
//   - the time from the end of the fault to the next successful write.
//
// Times are in microseconds. The errors and the moves of the watches are logged to the standard error.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kontiki/tests/clients/outage/certs"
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
	// drainTime is the time for which the fault outlasts the start of the last request. A request that has no answer by
	// then has failed. The time is fixed, so that the fault is equally long for every server.
	drainTime = time.Second
	// key is the key of the client with all endpoints, and of its watches. The other clients use lightKey.
	key      = "/outage"
	lightKey = "/light"
)

func main() {
	endpoints := flag.String("endpoints", "", "HOST:PORT of all members, separated by commas; the first will have the fault")
	metricsPort := flag.String("metrics-port", "2381", "port at which each member serves /readyz without TLS")
	certificates := flag.String("certificates", "", "directory with ca.crt, client.crt and client.key")
	interval := flag.Duration("interval", 20*time.Millisecond, "time between two writes of the client with all endpoints")
	lightInterval := flag.Duration("light-interval", 200*time.Millisecond, "time between two writes of each other client")
	duration := flag.Duration("duration", 10*time.Second, "duration of the measurement after the start of the fault")
	recoveryTimeout := flag.Duration("recovery-timeout", 30*time.Second, "longest wait after the end of the fault")
	valueBytes := flag.Int("value-bytes", 3000, "size of each value")
	flag.Parse()
	log.SetFlags(log.Lmicroseconds | log.LUTC)

	members, tlsConfig := strings.Split(*endpoints, ","), certs.Load(*certificates)
	value := strings.Repeat("v", *valueBytes)
	tcpBalancer, readyzBalancer := startHAProxy(members, *metricsPort)
	all, direct := connect(tlsConfig, members...), connect(tlsConfig, members[0])
	victim := memberID(direct)
	through := func(endpoint string) protocol {
		return grpcProtocol{connect(tlsConfig, endpoint), victim, lightKey, value}
	}
	clients := []*client{
		{name: "all endpoints", interval: *interval, protocol: grpcProtocol{all, victim, key, value}},
		{name: "one endpoint", interval: *lightInterval, protocol: through(members[0])},
		{name: "gateway", interval: *lightInterval, protocol: newGateway(tlsConfig, members, value)},
		{name: "TCP check", interval: *lightInterval, protocol: through(tcpBalancer)},
		{name: "/readyz check", interval: *lightInterval, protocol: through(readyzBalancer)},
	}
	watches := watchEachMember(all, len(members))
	observed, abandon := context.WithCancel(context.Background())
	running, stop := context.WithCancel(observed)
	var probes timeline
	var requests sync.WaitGroup
	timelines := append([]*timeline{&probes}, watches...)
	for _, c := range clients {
		c.holdLease(&c.renewals)
		requests.Go(func() { repeat(running, observed, c.interval, &c.writes, c.write) })
		requests.Go(func() { repeat(running, observed, c.interval, &c.reads, c.read) })
		timelines = append(timelines, &c.writes, &c.reads, &c.renewals)
	}
	host, _, _ := net.SplitHostPort(members[0])
	go probe(running, "http://"+net.JoinHostPort(host, *metricsPort)+"/readyz", &probes)

	time.Sleep(warmUp)
	for _, series := range timelines {
		if !series.lastSucceeded() {
			log.Fatal("the cluster does not serve before the fault")
		}
	}
	fmt.Println("ready")
	input := bufio.NewScanner(os.Stdin)
	start := await(input, "the start of the fault")
	end := start.Add(*duration)
	time.Sleep(*duration)
	stop()

	time.AfterFunc(drainTime, abandon)
	_, err := direct.Put(observed, key, value)
	<-observed.Done()
	requests.Wait()
	var watchGap time.Duration
	for _, events := range watches {
		watchGap = max(watchGap, events.longestGap(start, end))
	}
	fmt.Println(
		watchGap.Microseconds(),
		probes.settledAfter(true, start, end).Microseconds(), probes.settledAfter(false, start, end).Microseconds(),
		oneIf(err == nil))

	await(input, "the end of the fault")
	lines := make([]string, len(clients))
	for index, c := range clients {
		requests.Go(func() {
			recovery := c.timeToNextWrite(*recoveryTimeout)
			lines[index] = fmt.Sprintln(
				c.writes.longestGap(start, end).Microseconds(), c.reads.longestGap(start, end).Microseconds(),
				c.writes.countFailures("writes ("+c.name+")", start)+c.reads.countFailures("reads ("+c.name+")", start),
				oneIf(c.hasLostLease()), recovery.Microseconds())
		})
	}
	requests.Wait()
	fmt.Print(strings.Join(lines, ""))
}

// await waits for the line of input that marks event, and returns the time of its arrival.
func await(input *bufio.Scanner, event string) time.Time {
	if !input.Scan() {
		log.Fatalf("the input has ended before %s", event)
	}
	log.Printf("this is %s", event)
	return time.Now()
}

func oneIf(condition bool) int {
	if condition {
		return 1
	}
	return 0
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
