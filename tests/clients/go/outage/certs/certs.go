// Package certs loads the client certificate with which the programs of the measurement "outages" reach the members.
package certs

import (
	"crypto/tls"
	"log"
	"path/filepath"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// Load returns the configuration for ca.crt, client.crt and client.key in directory. It exits if they cannot be read.
func Load(directory string) *tls.Config {
	config, err := transport.TLSInfo{
		TrustedCAFile: filepath.Join(directory, "ca.crt"),
		CertFile:      filepath.Join(directory, "client.crt"),
		KeyFile:       filepath.Join(directory, "client.key"),
	}.ClientConfig()
	if err != nil {
		log.Fatalf("cannot load the certificates: %v", err)
	}
	return config
}
