//go:build e2e

// run.sh adds this file to a copy of etcd's package tests/common. If SUITE_TLS is set, clients and peers use mutual TLS
// with the suite's own certificates.
//
// Go initializes the files of a package in the order of their names, and this file must follow e2e_test.go.

package common

import (
	"context"
	"os"
	"regexp"
	"testing"

	"go.etcd.io/etcd/tests/v3/framework/config"
	"go.etcd.io/etcd/tests/v3/framework/interfaces"
)

// These tests keep their configuration. Some are named after it, such as NoTLS. The others log in through the framework,
// which can do that only without TLS.
var testsWithOwnTLS = regexp.MustCompile(`TLS|^Test[^/]*Auth`)

func init() {
	if os.Getenv("SUITE_TLS") != "" {
		testRunner = tlsRunner{testRunner}
	}
}

// tlsRunner starts clusters that use mutual TLS.
type tlsRunner struct{ interfaces.TestRunner }

func (runner tlsRunner) NewCluster(ctx context.Context, t testing.TB, options ...config.ClusterOption) interfaces.Cluster {
	if !testsWithOwnTLS.MatchString(t.Name()) {
		options = append(options, config.WithClientTLS(config.ManualTLS), config.WithPeerTLS(config.ManualTLS))
	}
	return runner.TestRunner.NewCluster(ctx, t, options...)
}
