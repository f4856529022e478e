package main

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// These keys and prefixes are named after the amount of data that a read returns.
const (
	key20B     = "20b"
	key400B    = "400b"
	key2KB     = "2kb"
	prefix40KB = "40kb/"
	prefix1MB  = "1mb/"
	prefix8MB  = "8mb/"
)

// client is etcd's client with one connection, and with kube-apiserver's keepalive settings.
type client struct {
	*clientv3.Client
}

var (
	// linkBytes counts both directions of all connections but the writer's.
	linkBytes atomic.Int64
	// hasReconnected is set if any client has needed a second connection.
	hasReconnected atomic.Bool
)

// connect returns a client for the load or the modest calls.
func connect() *client {
	return newClient(*endpoint, nil, &linkBytes)
}

// newClient connects to address, and adds the traffic to bytes. If source is nil, the kernel chooses the local address.
func newClient(address string, source net.Addr, bytes *atomic.Int64) *client {
	var hasDialed atomic.Bool
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		if hasDialed.Load() {
			hasReconnected.Store(true)
		}
		hasDialed.Store(true)
		conn, err := (&net.Dialer{LocalAddr: source}).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		return countingConn{conn, bytes}, nil
	}
	config := clientv3.Config{
		// The dialer ignores the endpoint, which only has to match the server's certificate.
		Endpoints:            []string{"localhost:2379"},
		DialOptions:          []grpc.DialOption{grpc.WithContextDialer(dial)},
		DialKeepAliveTime:    30 * time.Second,
		DialKeepAliveTimeout: 10 * time.Second,
		Logger:               zap.NewNop(),
	}
	if *certificates != "" {
		config.TLS = must(transport.TLSInfo{
			TrustedCAFile: filepath.Join(*certificates, "ca.crt"),
			CertFile:      filepath.Join(*certificates, "client.crt"),
			KeyFile:       filepath.Join(*certificates, "client.key"),
		}.ClientConfig())
	}
	c := &client{must(clientv3.New(config))}
	must(c.Get(context.Background(), key20B))
	return c
}

// connectWriter returns the client that fills the store and writes the watched keys. It has its own source address.
func connectWriter() *client {
	var source net.Addr
	if netip.MustParseAddrPort(*directEndpoint).Addr().IsLoopback() {
		source = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}
	}
	return newClient(*directEndpoint, source, new(atomic.Int64))
}

type countingConn struct {
	net.Conn
	bytes *atomic.Int64
}

func (c countingConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	c.bytes.Add(int64(count))
	return count, err
}

func (c countingConn) Write(buffer []byte) (int, error) {
	count, err := c.Conn.Write(buffer)
	c.bytes.Add(int64(count))
	return count, err
}

// fillStore writes everything but prefix8MB, which few loads need.
func fillStore(writer *client) {
	for key, bytes := range map[string]int{key20B: 20, key400B: 400, key2KB: 2000} {
		must(writer.Put(context.Background(), key, strings.Repeat("v", bytes)))
	}
	fillPrefix(writer, prefix40KB, 20)
	fillPrefix(writer, prefix1MB, 500)
}

// fillPrefix writes count values of 2 KB.
func fillPrefix(writer *client, prefix string, count int) {
	const batch = 50
	value := strings.Repeat("v", 2000)
	for first := 0; first < count; first += batch {
		var puts []clientv3.Op
		for number := first; number < min(first+batch, count); number++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%05d", prefix, number), value))
		}
		must(writer.Txn(context.Background()).Then(puts...).Commit())
	}
}

func (c *client) get(key string, options ...clientv3.OpOption) call {
	return c.do(clientv3.OpGet(key, options...))
}

func (c *client) put(key string, valueBytes int) call {
	return c.do(clientv3.OpPut(key, strings.Repeat("v", valueBytes)))
}

// failedSwap returns a compare-and-swap that meets a conflict, and therefore reads key instead.
func (c *client) failedSwap(key string) call {
	isMissing := []clientv3.Cmp{clientv3.Compare(clientv3.Version(key), "=", 0)}
	return c.do(clientv3.OpTxn(isMissing, []clientv3.Op{clientv3.OpPut(key, "v")}, []clientv3.Op{clientv3.OpGet(key)}))
}

func (c *client) do(operation clientv3.Op) call {
	return func(ctx context.Context) error {
		_, err := c.Do(ctx, operation)
		return err
	}
}

var streamCount atomic.Int64

// onNewStream returns a context whose watches share their gRPC stream with no others. Watches whose contexts have the
// same metadata share one.
func onNewStream(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "stream", fmt.Sprint(streamCount.Add(1)))
}
