// run.sh adds this file to k8s.io/apiserver/pkg/storage/storagebackend/factory, and makes that package create
// its clients with newTestClient. Kubernetes itself has no setting for an etcd user name and password.

package factory

import (
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

// newTestClient creates a client. If SUITE_AUTH is set, it logs in as the user that package testserver adds.
func newTestClient(config clientv3.Config) (*kubernetes.Client, error) {
	if os.Getenv("SUITE_AUTH") != "" {
		config.Username, config.Password = "kubernetes", "password"
	}
	return kubernetes.New(config)
}
