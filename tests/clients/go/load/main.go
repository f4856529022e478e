// Command load is a closed-loop load generator that uses etcd's own Go client. The benchmarks in benches/ run
// it.
//
// It puts or gets random keys as fast as the server responds. Each connection is a separate client with
// -callers concurrent goroutines. The output is the number of completed calls, the elapsed seconds, and the
// 50th, 99th and 99.9th percentile latencies in microseconds.
package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// callTimeout is the dial timeout, and the time that calls may take beyond the end of the run.
const callTimeout = 30 * time.Second

func main() {
	endpoint := flag.String("endpoint", "", "server address as HOST:PORT")
	method := flag.String("method", "get", "put or get")
	connections := flag.Int("connections", 1, "number of clients, each with one connection")
	callers := flag.Int("callers", 1, "concurrent callers per client")
	keys := flag.Uint64("keys", 1, "number of keys in the store")
	valueLen := flag.Int("value", 256, "value size in bytes")
	duration := flag.Duration("duration", time.Second, "duration of the run")
	seed := flag.Uint64("seed", 0, "seed for choosing keys")
	flag.Parse()

	// Each value is a slice of random bytes, so that it cannot be compressed.
	const starts = 1 << 20
	randomBytes := make([]byte, starts+*valueLen)
	for i := range randomBytes {
		randomBytes[i] = byte(rand.Uint32())
	}
	pool := string(randomBytes)
	put := func(ctx context.Context, client *clientv3.Client, key string) error {
		start := rand.IntN(starts)
		_, err := client.Put(ctx, key, pool[start:start+*valueLen])
		return err
	}
	get := func(ctx context.Context, client *clientv3.Client, key string) error {
		response, err := client.Get(ctx, key)
		if err == nil && len(response.Kvs) != 1 {
			err = fmt.Errorf("key %s does not exist", key)
		}
		return err
	}
	call, known := map[string]func(context.Context, *clientv3.Client, string) error{"put": put, "get": get}[*method]
	if !known {
		fail(fmt.Errorf("unknown method %s: use put or get", *method))
	}

	ctx, cancel := context.WithTimeout(context.Background(), *duration+callTimeout)
	defer cancel()
	clients := make([]*clientv3.Client, *connections)
	for i := range clients {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}, DialTimeout: callTimeout})
		if err != nil {
			fail(err)
		}
		defer client.Close()
		// Make one call now, so that connection setup is not measured.
		if _, err := client.Get(ctx, keyOf(0)); err != nil {
			fail(err)
		}
		clients[i] = client
	}

	latencies := make([][]time.Duration, *connections**callers)
	var done sync.WaitGroup
	start := time.Now()
	for i := range latencies {
		done.Go(func() {
			random := rand.New(rand.NewPCG(*seed, uint64(i)))
			client := clients[i%len(clients)]
			for time.Since(start) < *duration {
				sent := time.Now()
				if err := call(ctx, client, keyOf(random.Uint64N(*keys))); err != nil {
					fail(err)
				}
				latencies[i] = append(latencies[i], time.Since(sent))
			}
		})
	}
	done.Wait()
	seconds := time.Since(start).Seconds()
	all := slices.Concat(latencies...)
	slices.Sort(all)
	percentile := func(quantile float64) float64 {
		return float64(all[int(float64(len(all)-1)*quantile)].Nanoseconds()) / 1e3
	}
	fmt.Printf("answered %d seconds %.6f p50_us %.1f p99_us %.1f p999_us %.1f\n",
		len(all), seconds, percentile(0.5), percentile(0.99), percentile(0.999))
}

// keyOf returns the key with the given number: the first output of SplitMix64 for that seed, in hex. It must
// match the keys of load/src/workload.rs.
func keyOf(number uint64) string {
	word := number + 0x9e3779b97f4a7c15
	word = (word ^ (word >> 30)) * 0xbf58476d1ce4e5b9
	word = (word ^ (word >> 27)) * 0x94d049bb133111eb
	return fmt.Sprintf("%016x", word^(word>>31))
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, "load:", err)
	os.Exit(1)
}
