package main

import (
	"context"
	"errors"
	"log"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	shortPause = 500 * time.Millisecond
	longPause  = time.Second
	// progressRetryDelay is the time after which a progress request is repeated, because a server may ignore one.
	progressRetryDelay = 3 * time.Second
	// quietKey is never written.
	quietKey = "quiet"
)

var errWatchEnded = errors.New("the watch has ended")

// modestCall is a call that is made one at a time, with a pause after each.
type modestCall struct {
	name  string
	pause time.Duration
	call  call
}

// prepareModestCalls opens the streams of the modest calls, which last until ctx ends.
func prepareModestCalls(ctx context.Context, c, writer *client) []modestCall {
	return []modestCall{
		{"get", shortPause, c.get(key20B)},
		{"get of 2 KB", shortPause, c.get(key2KB)},
		{"list of 40 KB", longPause, c.get(prefix40KB, clientv3.WithPrefix())},
		{"put", shortPause, c.put("modest/1b", 1)},
		{"put of 2 KB", shortPause, c.put("modest/2kb", 2000)},
		{"put of 20 KB", longPause, c.put("modest/20kb", 20_000)},
		{"transaction", shortPause, c.failedSwap(key2KB)},
		{"renewal", shortPause, renewal(ctx, c)},
		{"event", shortPause, event(ctx, c, writer)},
		{"progress", shortPause, progress(ctx, c)},
		{"new watch", shortPause, c.newWatch},
	}
}

// renewal returns a call that renews a lease on a stream that is already open.
func renewal(ctx context.Context, c *client) call {
	request := &pb.LeaseKeepAliveRequest{ID: int64(grantLongLease(ctx, c))}
	stream := must(pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(ctx))
	return func(context.Context) error {
		// If the stream has failed, Recv returns the reason.
		_ = stream.Send(request)
		_, err := stream.Recv()
		return err
	}
}

// event returns a call in which writer changes a key, and c waits for the event.
func event(ctx context.Context, c, writer *client) call {
	const key = "modest/watched"
	watch := openWatch(ctx, c, key)
	return func(ctx context.Context) error {
		if _, err := writer.Put(ctx, key, "v"); err != nil {
			return err
		}
		return receive(watch)
	}
}

// progress returns a call that requests a progress notification and waits for it.
func progress(ctx context.Context, c *client) call {
	stream := onNewStream(ctx)
	watch := openWatch(stream, c, quietKey)
	return func(context.Context) error {
		// A request that was repeated may have been answered twice.
		for len(watch) > 0 {
			<-watch
		}
		for {
			if err := c.RequestProgress(stream); err != nil {
				return err
			}
			select {
			case response, isOpen := <-watch:
				return watchError(response, isOpen)
			case <-time.After(progressRetryDelay):
			}
		}
	}
}

func (c *client) newWatch(ctx context.Context) error {
	ctx, cancel := context.WithCancel(onNewStream(ctx))
	defer cancel()
	return receive(c.Watch(ctx, quietKey, clientv3.WithCreatedNotify()))
}

func openWatch(ctx context.Context, c *client, key string) clientv3.WatchChan {
	watch := c.Watch(ctx, key, clientv3.WithCreatedNotify())
	if err := receive(watch); err != nil {
		log.Fatalf("cannot watch %s: %v", key, err)
	}
	return watch
}

func receive(watch clientv3.WatchChan) error {
	response, isOpen := <-watch
	return watchError(response, isOpen)
}

func watchError(response clientv3.WatchResponse, isOpen bool) error {
	if !isOpen {
		return errWatchEnded
	}
	return response.Err()
}
