package main

import (
	"context"
	"crypto/tls"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// grpcProtocol sends requests with etcd's Go client.
type grpcProtocol struct {
	client *clientv3.Client
	// victim is the ID of the member that will have the fault.
	victim     uint64
	key, value string
}

func (g grpcProtocol) write(ctx context.Context) error {
	_, err := g.client.Put(ctx, g.key, g.value)
	return err
}

func (g grpcProtocol) read(ctx context.Context) error {
	_, err := g.client.Get(ctx, g.key)
	return err
}

func (g grpcProtocol) holdLease(renewals *timeline) {
	ctx, cancel := context.WithTimeout(context.Background(), dialTimeout)
	defer cancel()
	lease, err := g.client.Grant(ctx, leaseSeconds)
	if err != nil {
		log.Fatalf("cannot grant a lease through %v: %v", g.client.Endpoints(), err)
	}
	for ; ctx.Err() == nil; time.Sleep(rewatchDelay) {
		// Each lessor has its own stream, for which the client chooses the next member.
		lessor := clientv3.NewLease(g.client)
		responses, _ := lessor.KeepAlive(context.Background(), lease.ID)
		if first := <-responses; first == nil || first.MemberId != g.victim {
			lessor.Close()
			continue
		}
		renewals.record(nil)
		go func() {
			for range responses {
				renewals.record(nil)
			}
		}()
		return
	}
	log.Fatalf("the renewals through %v do not reach the member that will have the fault", g.client.Endpoints())
}

func connect(tlsConfig *tls.Config, endpoints ...string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, TLS: tlsConfig.Clone(), Logger: zap.NewNop(),
		DialTimeout: dialTimeout, DialKeepAliveTime: keepAliveTime, DialKeepAliveTimeout: keepAliveTimeout,
	})
	if err != nil {
		log.Fatalf("cannot create a client for %v: %v", endpoints, err)
	}
	return client
}

// memberID returns the ID of the member that answers client.
func memberID(client *clientv3.Client) uint64 {
	ctx, cancel := context.WithTimeout(context.Background(), dialTimeout)
	defer cancel()
	response, err := client.Get(ctx, key)
	if err != nil {
		log.Fatalf("cannot read from %v: %v", client.Endpoints(), err)
	}
	return response.Header.MemberId
}
