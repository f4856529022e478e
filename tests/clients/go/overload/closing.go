package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// batchSize is the number of watchers or streams that are added before the client waits for the server.
	batchSize = 500
	// watchersMax and streamsMax end the search for the limit. They are more than 512 MiB can hold.
	watchersMax = 3_000_000
	streamsMax  = 300_000
	// releaseTime is the time that the server gets to free what the first connection has held.
	releaseTime = 2 * time.Second
)

// filler adds count watchers or streams to a connection, rounded down to whole batches. It stops as soon as the server
// rejects or ends one, and returns the number that the connection has held until then.
type filler func(client pb.WatchClient, count int) (held int, err error)

// closeFullConnection finds the server's limit on one connection. It then fills another to 95% of that, and closes it.
func closeFullConnection(what string, countMax int, fill filler) {
	conn := connect(loadDialer)
	limit, reason := fill(pb.NewWatchClient(conn), countMax)
	if reason == nil || limit == 0 {
		log.Fatalf("cannot find the limit: the search has ended at %d %s with the error %v", limit, what, reason)
	}
	conn.Close()
	time.Sleep(releaseTime)

	conn = connect(loadDialer)
	held, err := fill(pb.NewWatchClient(conn), limit*95/100)
	if err != nil {
		log.Fatalf("the first connection has held %d %s, but the second only %d: %v", limit, what, held, err)
	}
	conn.Close()
	fmt.Printf("closed %d %s, after %d had met the limit: %v\n", held, what, limit, reason)
}

// addWatchers is the filler that puts all watchers on one stream.
func addWatchers(client pb.WatchClient, count int) (held int, err error) {
	stream := must(client.Watch(context.Background()))
	for ; held+batchSize <= count; held += batchSize {
		for offset := range batchSize {
			createWatcher(stream, held+offset)
		}
		for range batchSize {
			if err := receive(stream); err != nil {
				return held, err
			}
		}
	}
	return held, nil
}

// addStreams is the filler that gives each watcher its own stream.
func addStreams(client pb.WatchClient, count int) (held int, err error) {
	// Each stream reports its creation and its end, because the server may end an old stream instead of a new one.
	results := make(chan error, 2*count)
	for ; held+batchSize <= count; held += batchSize {
		for offset := range batchSize {
			stream, err := client.Watch(context.Background())
			if err != nil {
				return held, err
			}
			createWatcher(stream, held+offset)
			go func() {
				results <- receive(stream)
				results <- receive(stream)
			}()
		}
		for range batchSize {
			if err := <-results; err != nil {
				return held, err
			}
		}
	}
	return held, nil
}

func createWatcher(stream pb.Watch_WatchClient, number int) {
	// If the stream has failed, Recv returns the reason.
	_ = stream.Send(watchRequest(fmt.Sprint("quiet/", number)))
}

func receive(stream pb.Watch_WatchClient) error {
	response, err := stream.Recv()
	if err == nil && response.Canceled {
		return errors.New(response.CancelReason)
	}
	return err
}
