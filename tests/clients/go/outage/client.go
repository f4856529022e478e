package main

import (
	"context"
	"sync"
	"time"
)

const (
	leaseSeconds = 10
	leaseTTL     = leaseSeconds * time.Second
	// These two are the settings of etcd's Go client.
	renewalInterval   = leaseTTL / 3
	renewalRetryDelay = 500 * time.Millisecond
)

// protocol is the way in which a client reaches the cluster.
type protocol interface {
	write(context.Context) error
	read(context.Context) error
	// holdLease grants a lease and renews it in the background, at first through the member that will have the fault.
	// It records only the renewals that succeed.
	holdLease(renewals *timeline)
}

// client holds the outcomes of the requests that are sent through one protocol.
type client struct {
	protocol
	name                    string
	interval                time.Duration
	writes, reads, renewals timeline
}

// timeToNextWrite starts writes until one succeeds or timeout has passed, and returns how long that took.
func (c *client) timeToNextWrite(timeout time.Duration) time.Duration {
	start := time.Now()
	waiting, stop := context.WithTimeout(context.Background(), timeout)
	defer stop()
	go repeat(waiting, waiting, c.interval, &timeline{}, func(ctx context.Context) error {
		err := c.write(ctx)
		if err == nil {
			stop()
		}
		return err
	})
	<-waiting.Done()
	return time.Since(start)
}

// hasLostLease returns whether a whole TTL has passed without a renewal, after which a client must give up what its
// lease protects. If a renewal is overdue, the function waits for the outcome.
func (c *client) hasLostLease() bool {
	for ; ; time.Sleep(probeInterval) {
		renewals := c.renewals.all()
		if c.renewals.longestGap(renewals[0].at, time.Now()) > leaseTTL {
			return true
		}
		if time.Since(renewals[len(renewals)-1].at) < renewalInterval+renewalRetryDelay {
			return false
		}
	}
}

// repeat starts request in every interval until running ends, and then waits for the requests in flight. They are
// canceled when observed ends.
func repeat(running, observed context.Context, interval time.Duration, outcomes *timeline, request func(context.Context) error) {
	var inFlight sync.WaitGroup
	for ticks := time.Tick(interval); running.Err() == nil; <-ticks {
		inFlight.Go(func() {
			ctx, cancel := context.WithTimeout(observed, requestTimeout)
			defer cancel()
			outcomes.record(request(ctx))
		})
	}
	inFlight.Wait()
}
