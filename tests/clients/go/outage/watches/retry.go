package main

import (
	"context"
	"time"

	"google.golang.org/grpc/stats"
)

// retryPause is longer than a member needs to answer the headers of a call.
const retryPause = 20 * time.Millisecond

// slowRetry is a stats handler that pauses between the headers and the request of each call that grpc-go repeats by
// itself, as a busy host might. If the server ends the stream in between, the watch ends for good (see
// findings/grpc-go-retry-turns-refused-stream-into-eof.sh). Without the pause, that is too rare for a few watches to
// show it within one try.
type slowRetry struct{}

// isRetryKey is the context key of a *bool that tells whether an attempt is such a repetition.
type isRetryKey struct{}

func (slowRetry) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, isRetryKey{}, new(bool))
}

func (slowRetry) HandleRPC(ctx context.Context, event stats.RPCStats) {
	switch event := event.(type) {
	case *stats.Begin:
		*ctx.Value(isRetryKey{}).(*bool) = event.IsTransparentRetryAttempt
	case *stats.OutHeader:
		if *ctx.Value(isRetryKey{}).(*bool) {
			time.Sleep(retryPause)
		}
	}
}

func (slowRetry) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (slowRetry) HandleConn(context.Context, stats.ConnStats) {}
