package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"sync/atomic"
	"time"
)

// connectionsMax limits the connections to one member. Without it, a backlog of requests would start so many handshakes
// that they delay those of the other clients, which have the same address.
const connectionsMax = 4

// gateway sends requests to the JSON gateway of one member at a time. Like Patroni before 4.0.6, it repeats a request on
// the next member if the connection fails or times out, but stays with a member that answers with an error.
type gateway struct {
	client  *http.Client
	members []string
	value   []byte
	// moves is the number of times that the client has gone to the next member.
	moves atomic.Int64
}

type object = map[string]any

// answer holds the fields of a grant and of a renewal. The gateway omits the TTL of a lease that has expired.
type answer struct {
	ID     string
	Result struct{ TTL string }
}

func newGateway(tlsConfig *tls.Config, members []string, value string) *gateway {
	tlsConfig = tlsConfig.Clone()
	tlsConfig.NextProtos = []string{"http/1.1"}
	return &gateway{members: members, value: []byte(value), client: &http.Client{
		Transport: &http.Transport{TLSClientConfig: tlsConfig, MaxConnsPerHost: connectionsMax, MaxIdleConnsPerHost: connectionsMax},
		// Patroni also divides the time for a request among the members.
		Timeout: requestTimeout / time.Duration(len(members)),
	}}
}

func (g *gateway) write(ctx context.Context) error {
	_, err := g.call(ctx, "kv/put", object{"key": []byte(lightKey), "value": g.value})
	return err
}

func (g *gateway) read(ctx context.Context) error {
	_, err := g.call(ctx, "kv/range", object{"key": []byte(lightKey)})
	return err
}

func (g *gateway) holdLease(renewals *timeline) {
	lease, err := g.call(context.Background(), "lease/grant", object{"TTL": leaseSeconds})
	if err != nil || g.moves.Load() > 0 {
		log.Fatalf("cannot grant a lease through the gateway of %s: %v", g.members[0], err)
	}
	go func() {
		for {
			renewal, err := g.call(context.Background(), "lease/keepalive", object{"ID": lease.ID})
			if err == nil && renewal.Result.TTL != "" {
				renewals.record(nil)
				time.Sleep(renewalInterval)
			} else {
				time.Sleep(renewalRetryDelay)
			}
		}
	}()
}

// call makes as many attempts as there are members, until one of them gets an answer.
func (g *gateway) call(ctx context.Context, method string, request object) (result answer, err error) {
	for range g.members {
		moves := g.moves.Load()
		member := g.members[int(moves)%len(g.members)]
		var status int
		var body []byte
		status, body, err = g.post(ctx, "https://"+member+"/v3/"+method, request)
		switch {
		case err == nil && status == http.StatusOK:
			err = json.Unmarshal(body, &result)
			return result, err
		case err == nil:
			return result, fmt.Errorf("status %d: %s", status, body)
		case ctx.Err() != nil:
			return result, err
		case g.moves.CompareAndSwap(moves, moves+1):
			log.Printf("the gateway client leaves %s: %v", member, err)
		}
	}
	return result, err
}

func (g *gateway) post(ctx context.Context, url string, message object) (status int, body []byte, err error) {
	if body, err = json.Marshal(message); err != nil {
		return 0, nil, err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	response, err := g.client.Do(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	return response.StatusCode, body, err
}
