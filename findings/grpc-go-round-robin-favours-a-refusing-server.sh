#!/usr/bin/env bash
# grpc-go 1.83.2 with clientv3 3.7.5: if one of three endpoints resets some calls with REFUSED_STREAM, round robin sends it
# half of the client's other calls, and not a third. grpc-go repeats a refused call at once, which advances the balancer's
# counter again, so the counter never rests on the endpoint after the refusing one. With exactly two refusable calls
# between the others, as from a client that writes and reads on a timer, all of the others go to the refusing endpoint.
#
# Output seen:
#   nothing refused, 1 to 6 puts between deletes: 0.3 of the deletes reach the first endpoint
#   puts refused, 1 to 6 puts between deletes: 0.5 of the deletes reach the first endpoint
#   puts refused, 2 to 2 puts between deletes: 1.0 of the deletes reach the first endpoint
#
# The script needs Go, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >main.go <<'GO'
package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"math/rand"
	"net"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// serve answers each call of one connection with an error that contains name, or refuses it if it is a put.
func serve(listener net.Listener, name string, refusesPuts bool) {
	connection, err := listener.Accept()
	if err != nil {
		log.Fatal(err)
	}
	io.CopyN(io.Discard, connection, int64(len(http2.ClientPreface)))
	framer := http2.NewFramer(connection, connection)
	framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	framer.WriteSettings()
	framer.WriteWindowUpdate(0, 1<<30)
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	isPut := false
	for {
		frame, err := framer.ReadFrame()
		if err != nil {
			return
		}
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				framer.WriteSettingsAck()
			}
		case *http2.MetaHeadersFrame:
			isPut = frame.PseudoValue("path") == "/etcdserverpb.KV/Put"
		case *http2.DataFrame:
			if isPut && refusesPuts {
				framer.WriteRSTStream(frame.StreamID, http2.ErrCodeRefusedStream)
				continue
			}
			block.Reset()
			encoder.WriteField(hpack.HeaderField{Name: ":status", Value: "200"})
			encoder.WriteField(hpack.HeaderField{Name: "content-type", Value: "application/grpc"})
			encoder.WriteField(hpack.HeaderField{Name: "grpc-status", Value: "9"})
			encoder.WriteField(hpack.HeaderField{Name: "grpc-message", Value: name})
			framer.WriteHeaders(http2.HeadersFrameParam{
				StreamID: frame.StreamID, BlockFragment: block.Bytes(), EndStream: true, EndHeaders: true,
			})
		}
	}
}

func measure(label string, refusesPuts bool, putsMin, putsMax int) {
	var endpoints []string
	for _, name := range []string{"first", "second", "third"} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			log.Fatal(err)
		}
		go serve(listener, name, refusesPuts && name == "first")
		endpoints = append(endpoints, listener.Addr().String())
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	const deletes = 10000
	atFirst := 0
	for range deletes {
		for range putsMin + rand.Intn(putsMax-putsMin+1) {
			client.Put(ctx, "key", "value")
		}
		if _, err := client.Delete(ctx, "key"); strings.Contains(fmt.Sprint(err), "first") {
			atFirst++
		}
	}
	fmt.Printf("%s, %d to %d puts between deletes: %.1f of the deletes reach the first endpoint\n",
		label, putsMin, putsMax, float64(atFirst)/deletes)
}

func main() {
	measure("nothing refused", false, 1, 6)
	measure("puts refused", true, 1, 6)
	measure("puts refused", true, 2, 2)
}
GO
go mod init finding
go get go.etcd.io/etcd/client/v3@v3.7.5 google.golang.org/grpc@v1.83.2
output=$(CGO_ENABLED=0 go run -mod=mod -trimpath .)

echo "$output"
[ "$output" = "nothing refused, 1 to 6 puts between deletes: 0.3 of the deletes reach the first endpoint
puts refused, 1 to 6 puts between deletes: 0.5 of the deletes reach the first endpoint
puts refused, 2 to 2 puts between deletes: 1.0 of the deletes reach the first endpoint" ]
