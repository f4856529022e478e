// Command uploads sends many large puts at once on one connection, while it keeps a lease alive on the same one.
//
//	uploads PROXY SERVER
//
// Both arguments are HOST:PORT. Every put must succeed, both through the HTTP/2 proxy and without it.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	valueBytes   = 1_000_000
	leaseSeconds = 10
)

func main() {
	proxy, server := os.Args[1], os.Args[2]
	upload("through the proxy", proxy, 200)
	upload("directly", server, 300)
	fmt.Println("ok")
}

// upload stores count values at once. It has no deadline, because the caller limits the time of the whole program.
func upload(route, endpoint string, count int) {
	ctx, start, value := context.Background(), time.Now(), strings.Repeat("v", valueBytes)
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}}))
	defer client.Close()
	lease := must(client.Grant(ctx, leaseSeconds)).ID
	must(client.KeepAlive(ctx, lease))
	var done sync.WaitGroup
	for range count {
		done.Go(func() { must(client.Put(ctx, "key", value, clientv3.WithLease(lease))) })
	}
	done.Wait()
	if stored := must(client.Get(ctx, "key")).Kvs[0].Version; stored != int64(count) {
		log.Fatalf("%d of %d puts %s are stored", stored, count, route)
	}
	must(client.Revoke(ctx, lease))
	fmt.Printf("%d puts %s: %.1f s\n", count, route, time.Since(start).Seconds())
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
