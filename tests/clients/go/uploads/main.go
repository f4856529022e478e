// Command uploads sends many large puts at once on one connection, while it keeps a lease alive on the same one.
//
//	uploads PROXY SERVER
//
// Both arguments are HOST:PORT. Puts that fit the server's limits must succeed through the HTTP/2 proxy. More than
// that may be refused, and must then succeed when they are repeated. Without the proxy, none may fail.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	valueBytes   = 1_000_000
	leaseSeconds = 10
	retryDelay   = 100 * time.Millisecond
)

func main() {
	proxy, server := os.Args[1], os.Args[2]
	upload("through the proxy", proxy, 24, false)
	upload("through the proxy", proxy, 60, false)
	upload("through the proxy", proxy, 150, true)
	upload("directly", server, 300, false)
	fmt.Println("ok")
}

// upload stores count values at once. It has no deadline, because run.sh limits the time of the whole program.
func upload(route, endpoint string, count int, mayBeRefused bool) {
	ctx, start, value := context.Background(), time.Now(), strings.Repeat("v", valueBytes)
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}}))
	defer client.Close()
	lease := must(client.Grant(ctx, leaseSeconds)).ID
	must(client.KeepAlive(ctx, lease))
	var refused atomic.Int64
	var done sync.WaitGroup
	for range count {
		done.Go(func() {
			for {
				response, err := client.Put(ctx, "key", value, clientv3.WithLease(lease))
				if !mayBeRefused || status.Code(err) != codes.Unavailable {
					must(response, err)
					return
				}
				refused.Add(1)
				time.Sleep(retryDelay)
			}
		})
	}
	done.Wait()
	// A refused put must have had no effect.
	if stored := must(client.Get(ctx, "key")).Kvs[0].Version; stored != int64(count) {
		log.Fatalf("%d of %d puts %s are stored", stored, count, route)
	}
	must(client.Revoke(ctx, lease))
	fmt.Printf("%d puts %s: %.1f s, %d refusals\n", count, route, time.Since(start).Seconds(), refused.Load())
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
