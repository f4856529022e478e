#!/usr/bin/env bash
# grpc-go 1.83.2 with clientv3 3.7.5: a watch can end with a bare io.EOF if the server resets its streams with
# REFUSED_STREAM, although that code invites a retry (RFC 9113, section 8.7). grpc-go repeats a refused call once. If the
# second stream is refused before the request has been written again, Recv returns the io.EOF of that write instead of
# UNAVAILABLE, and clientv3 takes it as final. A server that waits for the request before it refuses loses no watch.
#
# This is a race, which 2 of 100 unmodified watches lost within 20 seconds. To make it reliable, a stats handler delays
# each repeated call by 50 ms after its headers, as a busy host might.
#
# Output seen:
#   refused after the request: the watch keeps retrying
#   refused after the headers: the watch ends with EOF
#
# The script needs Go, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

type slowRetry struct{ isRetry atomic.Bool }

func (*slowRetry) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*slowRetry) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*slowRetry) HandleConn(context.Context, stats.ConnStats)                       {}

func (s *slowRetry) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch event := event.(type) {
	case *stats.Begin:
		s.isRetry.Store(event.IsTransparentRetryAttempt)
	case *stats.OutHeader:
		if s.isRetry.Load() {
			time.Sleep(50 * time.Millisecond)
		}
	}
}

// refuse serves one connection, and resets each stream when a frame of the type trigger arrives on it.
func refuse(listener net.Listener, trigger http2.FrameType) {
	connection, err := listener.Accept()
	if err != nil {
		log.Fatal(err)
	}
	io.CopyN(io.Discard, connection, int64(len(http2.ClientPreface)))
	framer := http2.NewFramer(connection, connection)
	framer.WriteSettings()
	framer.WriteWindowUpdate(0, 1<<30)
	for {
		frame, err := framer.ReadFrame()
		if err != nil {
			return
		}
		if settings, ok := frame.(*http2.SettingsFrame); ok && !settings.IsAck() {
			framer.WriteSettingsAck()
		}
		if frame.Header().Type == trigger {
			framer.WriteRSTStream(frame.Header().StreamID, http2.ErrCodeRefusedStream)
		}
	}
}

func watch(trigger http2.FrameType) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	go refuse(listener, trigger)
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{listener.Addr().String()}, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithStatsHandler(&slowRetry{})},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	response := <-client.Watch(ctx, "key")
	if ctx.Err() != nil {
		return "the watch keeps retrying"
	}
	return fmt.Sprint("the watch ends with ", response.Err())
}

func main() {
	fmt.Println("refused after the request:", watch(http2.FrameData))
	fmt.Println("refused after the headers:", watch(http2.FrameHeaders))
}
GO
go mod init finding
go get go.etcd.io/etcd/client/v3@v3.7.5 google.golang.org/grpc@v1.83.2
output=$(CGO_ENABLED=0 go run -mod=mod -trimpath .)

echo "$output"
[ "$output" = "refused after the request: the watch keeps retrying
refused after the headers: the watch ends with EOF" ]
