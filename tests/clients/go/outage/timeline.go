package main

import (
	"log"
	"slices"
	"sync"
	"time"
)

// timeline holds the outcomes of requests in the order of their arrival. It is safe for concurrent use.
type timeline struct {
	lock     sync.Mutex
	outcomes []outcome
}

type outcome struct {
	at  time.Time
	err error
}

func (t *timeline) record(err error) {
	t.lock.Lock()
	defer t.lock.Unlock()
	t.outcomes = append(t.outcomes, outcome{time.Now(), err})
}

func (t *timeline) all() []outcome {
	t.lock.Lock()
	defer t.lock.Unlock()
	return slices.Clone(t.outcomes)
}

func (t *timeline) lastSucceeded() bool {
	outcomes := t.all()
	return len(outcomes) > 0 && outcomes[len(outcomes)-1].err == nil
}

// longestGap returns the longest time without a success between start and end.
func (t *timeline) longestGap(start, end time.Time) (longest time.Duration) {
	previous := start
	for _, o := range t.all() {
		if o.err == nil && o.at.After(start) && o.at.Before(end) {
			longest, previous = max(longest, o.at.Sub(previous)), o.at
		}
	}
	return max(longest, end.Sub(previous))
}

// countFailures returns the number of failures after start, and logs how often each error occurred.
func (t *timeline) countFailures(name string, start time.Time) (total int) {
	counts := map[string]int{}
	for _, o := range t.all() {
		if o.err != nil && o.at.After(start) {
			counts[o.err.Error()]++
			total++
		}
	}
	for text, count := range counts {
		log.Printf("%d %s failed: %s", count, name, text)
	}
	return total
}

// settledAfter returns the time from start to the first outcome from which on all were successes, or all were
// failures. If the last outcome before end is of the other kind, or if there is none, it returns the whole time.
func (t *timeline) settledAfter(isSuccess bool, start, end time.Time) time.Duration {
	since := end
	for _, o := range slices.Backward(t.all()) {
		if o.at.After(end) {
			continue
		}
		if o.at.Before(start) || (o.err == nil) != isSuccess {
			break
		}
		since = o.at
	}
	return since.Sub(start)
}
