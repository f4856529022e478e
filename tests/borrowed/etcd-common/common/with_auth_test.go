//go:build e2e

// run.sh adds this file to a copy of etcd's package tests/common. If SUITE_AUTH is set, it enables
// authentication on each new cluster and makes etcdctl log in for every command.
//
// Go initializes the files of a package in the order of their names, and this file must follow e2e_test.go.

package common

import (
	"context"
	"os"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/framework/config"
	"go.etcd.io/etcd/tests/v3/framework/interfaces"
)

var (
	// These tests run unchanged. Most of them manage users, roles and authentication themselves, and expect a
	// cluster that has none. TestKVGetNoQuorum reads without a quorum, which etcdctl would need to log in.
	unchangedTests = regexp.MustCompile(`^Test([^/]*Auth|User|Role|RootRole|KVGetNoQuorum)`)
	// These tests make calls that only the role root may make. All others run as an ordinary user.
	rootTests = regexp.MustCompile(`^Test(Alarm|Compact|DefragOnline|EndpointHashKV|MemberAdd|MemberRemove)(/|$)`)
)

func init() {
	if os.Getenv("SUITE_AUTH") != "" {
		testRunner = authRunner{testRunner}
	}
}

// authRunner starts clusters on which authentication is enabled.
type authRunner struct{ interfaces.TestRunner }

func (runner authRunner) NewCluster(ctx context.Context, t testing.TB, options ...config.ClusterOption) interfaces.Cluster {
	if unchangedTests.MatchString(t.Name()) {
		return runner.TestRunner.NewCluster(ctx, t, options...)
	}
	// Each etcdctl command checks a password, and the deadlines of the tests do not allow for a costly hash.
	t.Setenv("ETCD_BCRYPT_COST", "4")
	cluster := runner.TestRunner.NewCluster(ctx, t, options...)
	isReady := false
	defer func() {
		if !isReady {
			cluster.Close()
		}
	}()

	client, err := cluster.Client()
	require.NoError(t, err)
	// The framework passes key and keyEnd to etcdctl as arguments, which cannot contain the key "\x00".
	allKeys := authRole{
		role: testRoleName, permission: clientv3.PermissionType(clientv3.PermReadWrite), key: "", keyEnd: "--from-key",
	}
	require.NoError(t, setupAuth(client, []authRole{allKeys}, []authUser{rootUser, testUser}))
	_, err = client.Get(ctx, "key", config.GetOptions{})
	require.ErrorContains(t, err, "user name is empty", "a request without a token must be rejected")

	user := testUser
	if rootTests.MatchString(t.Name()) {
		user = rootUser
	}
	// The variable reaches every etcdctl process, including those that the framework starts for itself.
	t.Setenv("ETCDCTL_USER", user.user+":"+user.pass)
	t.Logf("authentication is enabled, and etcdctl logs in as %s", user.user)
	isReady = true
	return cluster
}
