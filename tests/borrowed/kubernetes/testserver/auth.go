package testserver

import (
	"context"
	"errors"
	"os"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

// The name of the ordinary user and of its role, and the password of all users. ../factory/credentials.go
// repeats them.
const (
	user     = "kubernetes"
	password = "password"
)

var usesAuth = os.Getenv("SUITE_AUTH") != ""

// connectWithAuth enables authentication on a new server and returns a client that is logged in as an ordinary
// user, whose role may read and write all keys. Only root may compact, so the client does that as root.
func connectWithAuth(t testing.TB, config clientv3.Config) *kubernetes.Client {
	t.Helper()
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("cannot set up authentication: %v", err)
		}
	}
	ctx, anonymous := t.Context(), connect(t, config)
	defer anonymous.Close()
	for _, name := range []string{"root", user} {
		check(anonymous.RoleAdd(ctx, name))
		check(anonymous.UserAdd(ctx, name, password))
		check(anonymous.UserGrantRole(ctx, name, name))
	}
	check(anonymous.RoleGrantPermission(ctx, user, "\x00", "\x00", clientv3.PermissionType(clientv3.PermReadWrite)))
	check(anonymous.AuthEnable(ctx))
	if _, err := anonymous.KV.Get(ctx, "key"); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Fatalf("a request without a token: got %v, want %v", err, rpctypes.ErrUserEmpty)
	}

	config.Username, config.Password = "root", password
	root := connect(t, config)
	t.Cleanup(func() { root.Close() })

	// A client with a password logs in before each stream. On a busy host, that takes longer than the 100 ms that
	// TestWatch/WatchResync allows for its initial lists, with etcd too.
	login, err := root.Authenticate(ctx, user, password)
	check(login, err)
	config.Username, config.Password, config.Token = "", "", login.Token
	client := connect(t, config)
	client.KV = compactAsRoot{KV: client.KV, root: root.KV}
	return client
}

// compactAsRoot sends Compact requests through root, and all other requests through KV.
type compactAsRoot struct {
	clientv3.KV
	root clientv3.KV
}

func (kv compactAsRoot) Compact(ctx context.Context, revision int64, options ...clientv3.CompactOption) (*clientv3.CompactResponse, error) {
	return kv.root.Compact(ctx, revision, options...)
}
