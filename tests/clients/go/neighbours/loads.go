package main

import (
	"context"
	"io"
	"log"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	// loadKey is the key that the loads write or watch.
	loadKey = "load"
	// keysIn8MB is the number of keys below prefix8MB.
	keysIn8MB = 4000
)

// prepareLoad returns the call that each caller of the named load repeats without a pause.
func prepareLoad(ctx context.Context, name string, c, writer *client) call {
	switch name {
	case "gets-20b":
		return c.get(key20B)
	case "gets-400b":
		return c.get(key400B)
	case "gets-2kb":
		return c.get(key2KB)
	case "puts-1b":
		return c.put(loadKey, 1)
	case "puts-with-deadline":
		return c.putWithDeadline
	case "puts-8kb":
		return c.put(loadKey, 8000)
	case "puts-100kb":
		return c.put(loadKey, 100_000)
	case "puts-1mb":
		return c.put(loadKey, 1_000_000)
	case "failed-swaps":
		return c.failedSwap(key400B)
	case "lists-40kb":
		return c.get(prefix40KB, clientv3.WithPrefix())
	case "lists-1mb":
		return c.get(prefix1MB, clientv3.WithPrefix())
	case "range-streams":
		return c.rangeStream
	case "snapshots":
		fillPrefix(writer, prefix8MB, keysIn8MB)
		return c.snapshot
	case "renewals":
		lease := grantLongLease(ctx, c)
		return func(ctx context.Context) error {
			_, err := c.KeepAliveOnce(ctx, lease)
			return err
		}
	case "busy-watches":
		go writeEvents(ctx, writer)
		return func(ctx context.Context) error { return c.followEvents(onNewStream(ctx)) }
	case "shared-watch-stream":
		// These watchers share the stream on which the modest call waits for its event.
		go writeEvents(ctx, writer)
		return c.followEvents
	case "catching-up-watches":
		fillPrefix(writer, prefix8MB, keysIn8MB)
		return c.catchUp
	}
	log.Fatalf("there is no load named %q", name)
	return nil
}

// putWithDeadline takes one second, and abandons its put if that has no answer by then.
func (c *client) putWithDeadline(ctx context.Context) error {
	deadline := time.Now().Add(time.Second)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	_, err := c.Put(ctx, loadKey, "v")
	if time.Now().After(deadline) {
		return nil
	}
	<-ctx.Done()
	return err
}

// rangeStream calls the method by its path, because clientv3 3.6 lacks it.
func (c *client) rangeStream(ctx context.Context) error {
	description := &grpc.StreamDesc{ServerStreams: true}
	stream, err := c.ActiveConnection().NewStream(ctx, description, "/etcdserverpb.KV/RangeStream")
	if err != nil {
		return err
	}
	end := clientv3.GetPrefixRangeEnd(prefix1MB)
	err = stream.SendMsg(&pb.RangeRequest{Key: []byte(prefix1MB), RangeEnd: []byte(end)})
	for err == nil {
		err = stream.RecvMsg(&emptypb.Empty{})
	}
	if err == io.EOF {
		return nil
	}
	return err
}

func (c *client) snapshot(ctx context.Context) error {
	snapshot, err := c.Snapshot(ctx)
	if err != nil {
		return err
	}
	defer snapshot.Close()
	_, err = io.Copy(io.Discard, snapshot)
	return err
}

// writeEvents writes 1 MB per second to loadKey, which is twice what the slow link carries.
func writeEvents(ctx context.Context, writer *client) {
	put := writer.put(loadKey, 20_000)
	for range time.Tick(20 * time.Millisecond) {
		err := put(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			log.Fatalf("cannot write the watched key: %v", err)
		}
	}
}

func (c *client) followEvents(ctx context.Context) error {
	watch := c.Watch(ctx, loadKey)
	for {
		if err := receive(watch); err != nil {
			return err
		}
	}
}

// catchUp watches prefix8MB from the first revision, until all of its events have arrived.
func (c *client) catchUp(ctx context.Context) error {
	ctx, cancel := context.WithCancel(onNewStream(ctx))
	defer cancel()
	watch := c.Watch(ctx, prefix8MB, clientv3.WithPrefix(), clientv3.WithRev(1))
	for events := 0; events < keysIn8MB; {
		response, isOpen := <-watch
		if err := watchError(response, isOpen); err != nil {
			return err
		}
		events += len(response.Events)
	}
	return nil
}
