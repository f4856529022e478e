package main

import (
	"context"
	"fmt"
	"log"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// timedRounds is the number of new connections on which puts are timed.
const timedRounds = 5

func putLargeValue(conn *grpc.ClientConn, key string) error {
	_, err := pb.NewKVClient(conn).Put(context.Background(), &pb.PutRequest{Key: []byte(key), Value: largeValue})
	return err
}

// sendPuts sends all puts at once, and reports how many have failed.
func sendPuts() {
	var conns []*grpc.ClientConn
	for range *connections {
		conns = append(conns, connect(loadDialer))
	}
	failures := putOnAll(conns)
	if len(failures) == 0 {
		fmt.Printf("all %d puts succeeded\n", *calls)
		return
	}
	summary := fmt.Sprintf("%d of %d puts failed, the first with: %v", len(failures), *calls, failures[0])
	if !*mayFail {
		log.Fatal(summary)
	}
	fmt.Println(summary)
}

// putOnAll divides the puts among conns, and sends them at once.
func putOnAll(conns []*grpc.ClientConn) (failures []error) {
	results := make(chan error)
	for number := range *calls {
		go func() { results <- putLargeValue(conns[number%len(conns)], fmt.Sprint("put/", number)) }()
	}
	for range *calls {
		if err := <-results; err != nil {
			failures = append(failures, err)
		}
	}
	return failures
}

// timePuts returns the median time that send takes on a new connection, whose windows have not grown yet.
func timePuts(send func(*grpc.ClientConn)) time.Duration {
	var times []time.Duration
	for range timedRounds {
		conn := connect(loadDialer)
		start := time.Now()
		send(conn)
		times = append(times, time.Since(start))
		conn.Close()
	}
	slices.Sort(times)
	return times[timedRounds/2]
}

func putSequentially(conn *grpc.ClientConn) {
	for number := range *calls {
		check(putLargeValue(conn, fmt.Sprint("put/", number)))
	}
}

func putConcurrently(conn *grpc.ClientConn) {
	if failures := putOnAll([]*grpc.ClientConn{conn}); len(failures) > 0 {
		log.Fatal(failures[0])
	}
}
