package main

import (
	"context"
	"log"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// reopenDelay is the time between two attempts to open a watch on a particular member.
const reopenDelay = 5 * time.Millisecond

// watch is what an application sees of one call of Watch. Only the client library resumes it.
type watch struct {
	endpoints      []string
	requiresLeader bool
	// revision is the revision of the last event.
	revision atomic.Int64
	hasEnded atomic.Bool
}

// openWatch returns a watch that begins on the member with the given ID.
func openWatch(client *clientv3.Client, requiresLeader bool, member uint64) *watch {
	ctx := context.Background()
	if requiresLeader {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	for ; ; time.Sleep(reopenDelay) {
		// Each watcher has its own stream, for which the client chooses the next member.
		watcher := clientv3.NewWatcher(client)
		responses := watcher.Watch(ctx, key, clientv3.WithCreatedNotify())
		if first := <-responses; first.Created && first.Header.MemberId == member {
			w := &watch{endpoints: client.Endpoints(), requiresLeader: requiresLeader}
			go w.follow(responses)
			return w
		}
		watcher.Close()
	}
}

func (w *watch) follow(responses clientv3.WatchChan) {
	var err error
	for response := range responses {
		err = response.Err()
		for _, event := range response.Events {
			w.revision.Store(event.Kv.ModRevision)
		}
	}
	log.Printf("a watch on %v (leader required: %t) has ended: %v", w.endpoints, w.requiresLeader, err)
	w.hasEnded.Store(true)
}

// isSilent returns whether the watch has delivered neither the event with the revision due nor an error.
func (w *watch) isSilent(due int64) bool {
	return !w.hasEnded.Load() && w.revision.Load() < due
}
