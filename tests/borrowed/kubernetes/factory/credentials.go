// run.sh adds this file to k8s.io/apiserver/pkg/storage/storagebackend/factory, and makes that package create
// its clients with newTestClient. Kubernetes itself has no setting for an etcd user name and password.

package factory

import (
	"os"
	"path/filepath"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

// newTestClient creates a client. If SUITE_AUTH is set, it logs in as the user that package testserver adds. If
// SUITE_TLS is set, it presents the certificate that run.sh has issued, unless the test has brought its own.
func newTestClient(config clientv3.Config) (*kubernetes.Client, error) {
	if os.Getenv("SUITE_AUTH") != "" {
		config.Username, config.Password = "kubernetes", "password"
	}
	if os.Getenv("SUITE_TLS") != "" && config.TLS == nil {
		directory := os.Getenv("SUITE_CERTIFICATES")
		info := transport.TLSInfo{
			CertFile:      filepath.Join(directory, "anonymous.crt"),
			KeyFile:       filepath.Join(directory, "anonymous.key"),
			TrustedCAFile: filepath.Join(directory, "ca.crt"),
		}
		var err error
		if config.TLS, err = info.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return kubernetes.New(config)
}
