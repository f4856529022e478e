package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var stdin = bufio.NewReader(os.Stdin)

// restart requests a server restart from run.sh and waits until the server responds again.
func restart(ctx context.Context, c *clientv3.Client) {
	fmt.Println("restart")
	must(stdin.ReadString('\n'))
	for {
		if _, err := c.Get(ctx, "any"); err == nil {
			return
		} else if ctx.Err() != nil {
			fail("after the restart: %v", err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func watchOverRestart(ctx context.Context, c *clientv3.Client) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	const writes = 100
	var want []string
	put := func(key, value string) {
		must(c.Put(ctx, key, value))
		want = append(want, fmt.Sprintf("PUT %s=%s", key, value))
	}
	watch := c.Watch(ctx, "wr/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	equal("created", (<-watch).Created, true)
	for n := range writes {
		put(fmt.Sprintf("wr/%d", n), "before")
	}
	// The restart discards any events that the client has not received yet, so the watch must resume.
	restart(ctx, c)
	for n := range writes {
		put(fmt.Sprintf("wr/%d", n), "after")
	}
	must(c.Delete(ctx, "wr/0"))
	want = append(want, "DELETE wr/0=")
	equal("events", events(watch, len(want)), strings.Join(want, ", "))
}

func leaseOverRestart(ctx context.Context, c *clientv3.Client) {
	session := must(concurrency.NewSession(c, concurrency.WithTTL(5)))
	must(c.Put(ctx, "lr/session", "v", clientv3.WithLease(session.Lease())))
	lease := must(c.Grant(ctx, 1000)).ID
	must(c.Put(ctx, "lr/a", "v", clientv3.WithLease(lease)))
	restart(ctx, c)
	remaining := must(c.TimeToLive(ctx, lease, clientv3.WithAttachedKeys()))
	equal("granted TTL", remaining.GrantedTTL, int64(1000))
	equal("remaining TTL is in range", remaining.TTL > 900 && remaining.TTL <= 1000, true)
	equal("attached keys", fmt.Sprintf("%s", remaining.Keys), "[lr/a]")
	must(c.Revoke(ctx, lease))
	// Sleep longer than the session's TTL, so that the session survives only if keep-alives have resumed.
	time.Sleep(6 * time.Second)
	select {
	case <-session.Done():
		fail("the session did not survive the server restart")
	default:
	}
	equal("keys", keys(must(c.Get(ctx, "lr/", clientv3.WithPrefix()))), "lr/session")
	must(0, session.Close())
}
