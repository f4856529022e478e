package main

import (
	"context"
	"log"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	leaseSeconds = 10
	// renewalInterval is shorter than the usual third of the TTL, so that a renewal waits during even the shortest fault.
	renewalInterval = time.Second
)

// lease is one lease and the only LeaseKeepAlive stream that will ever renew it.
type lease struct {
	id     int64
	stream pb.Lease_LeaseKeepAliveClient
	// hasEnded is true if the server has ended the stream.
	hasEnded bool
	// hasSurvived is true if a renewal that was sent after the fault has succeeded.
	hasSurvived bool
}

// openLease grants a lease, and renews it once.
func openLease(observed context.Context, member *grpc.ClientConn) *lease {
	client := pb.NewLeaseClient(member)
	grant, err := client.LeaseGrant(observed, &pb.LeaseGrantRequest{TTL: leaseSeconds})
	if err != nil {
		log.Fatalf("cannot grant a lease before the fault: %v", err)
	}
	stream, err := client.LeaseKeepAlive(observed)
	if err != nil {
		log.Fatalf("cannot open a stream of renewals before the fault: %v", err)
	}
	l := &lease{id: grant.ID, stream: stream}
	if !l.renew(observed) {
		log.Fatal("cannot renew the lease before the fault")
	}
	return l
}

// hold renews the lease until a renewal fails, or until one that was sent after the end of fault succeeds.
func (l *lease) hold(observed, fault context.Context) {
	for !l.hasSurvived {
		time.Sleep(renewalInterval)
		isAfterFault := fault.Err() != nil
		if !l.renew(observed) {
			return
		}
		l.hasSurvived = isAfterFault
	}
}

// renew sends one renewal, waits for the answer, and returns whether it has succeeded.
func (l *lease) renew(observed context.Context) bool {
	// If the stream has ended, Recv returns the reason.
	_ = l.stream.Send(&pb.LeaseKeepAliveRequest{ID: l.id})
	response, err := l.stream.Recv()
	if err != nil {
		log.Printf("a renewal gets no answer: %v", err)
		l.hasEnded = observed.Err() == nil
		return false
	}
	if response.TTL <= 0 {
		log.Print("the lease has expired")
	}
	return response.TTL > 0
}
