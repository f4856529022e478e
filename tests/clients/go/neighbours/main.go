// Command neighbours runs one greedy but valid load beside eleven modest calls and a lease, all with etcd's Go client.
// `cargo xtask bench neighbours` starts it, and benches/src/targets/neighbours/mod.rs describes the method.
//
// The first line of the output has the bits per second to and from the endpoint, and whether the lease was lost. Each
// further line has the name of a call, its longest wait in microseconds, and its first error, which may be empty. The
// fields are separated by tabs. The last two lines are named load and connection, and report only errors.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	leaseSeconds = 5
	// warmUp is the time for which the load runs before the modest calls begin.
	warmUp = time.Second
	// retryDelay is the pause of a caller after a failure.
	retryDelay = 50 * time.Millisecond
)

var (
	endpoint       = flag.String("endpoint", "", "the server's HOST:PORT for the load and the modest calls")
	directEndpoint = flag.String("direct-endpoint", "", "the server's HOST:PORT on a link without a limit")
	certificates   = flag.String("certificates", "", "the directory with ca.crt, client.crt and client.key, for TLS")
	twoConnections = flag.Bool("two-connections", false, "give the modest calls their own connection")
	loadName       = flag.String("load", "", "the name of the load")
	callers        = flag.Int("callers", 1, "the number of calls that the load keeps in flight")
	duration       = flag.Duration("duration", 12*time.Second, "the time for which the modest calls run")
)

// call makes one call, and returns when that has ended.
type call func(ctx context.Context) error

// record collects the outcomes of one kind of call.
type record struct {
	mutex       sync.Mutex
	longestWait time.Duration
	firstError  error
}

// repeat makes calls until ctx ends. The call that is interrupted counts with its wait so far, and has not failed.
func (r *record) repeat(ctx context.Context, pause time.Duration, next call) {
	for ctx.Err() == nil {
		start := time.Now()
		err := next(ctx)
		r.mutex.Lock()
		r.longestWait = max(r.longestWait, time.Since(start))
		if r.firstError == nil && ctx.Err() == nil {
			r.firstError = err
		}
		r.mutex.Unlock()
		if err != nil {
			time.Sleep(retryDelay)
		}
		if ctx.Err() == nil {
			time.Sleep(pause)
		}
	}
}

func main() {
	flag.Parse()
	writer := connectWriter()
	fillStore(writer)
	greedy := connect()
	modest := greedy
	if *twoConnections {
		modest = connect()
	}
	ctx, stop := context.WithCancel(context.Background())
	loadCall := prepareLoad(ctx, *loadName, greedy, writer)
	calls := prepareModestCalls(ctx, modest, writer)
	isLeaseLost := holdLease(ctx, modest, writer)

	var running sync.WaitGroup
	var load record
	for range *callers {
		running.Go(func() { load.repeat(ctx, 0, loadCall) })
	}
	time.Sleep(warmUp)
	linkBytes.Store(0)
	records := make([]record, len(calls))
	for index, each := range calls {
		running.Go(func() { records[index].repeat(ctx, each.pause, each.call) })
	}
	time.Sleep(*duration)

	bitsPerSecond := float64(8*linkBytes.Load()) / duration.Seconds()
	fmt.Printf("%.0f\t%t\n", bitsPerSecond, isLeaseLost())
	// The client repeats reads and resumes watches by itself, which would hide a closed connection.
	var connectionError error
	if hasReconnected.Load() {
		connectionError = errors.New("the client had to connect again")
	}
	stop()
	running.Wait()
	for index, each := range calls {
		printCall(each.name, records[index].longestWait, records[index].firstError)
	}
	printCall("load", 0, load.firstError)
	printCall("connection", 0, connectionError)
}

// holdLease keeps a lease alive. The result tells whether the holder has given the lease up or the server has let it
// expire, and must be called before ctx ends.
func holdLease(ctx context.Context, holder, writer *client) (isLost func() bool) {
	lease := must(holder.Grant(ctx, leaseSeconds)).ID
	renewals := must(holder.KeepAlive(ctx, lease))
	<-renewals
	var hasGivenUp atomic.Bool
	go func() {
		for range renewals {
		}
		hasGivenUp.Store(true)
	}()
	return func() bool {
		return hasGivenUp.Load() || must(writer.TimeToLive(ctx, lease)).TTL < 0
	}
}

// grantLongLease returns a lease that outlasts the run without being renewed.
func grantLongLease(ctx context.Context, c *client) clientv3.LeaseID {
	return must(c.Grant(ctx, 3600)).ID
}

func printCall(name string, wait time.Duration, err error) {
	text := ""
	if err != nil {
		text = strings.Join(strings.Fields(err.Error()), " ")
	}
	fmt.Printf("%s\t%d\t%s\n", name, wait.Microseconds(), text)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
