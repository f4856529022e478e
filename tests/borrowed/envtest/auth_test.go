package envtest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

// user is the name of kube-apiserver's etcd user and of its role.
const user = "kube-apiserver"

// rootPassword is the password of the etcd user root.
const rootPassword = "envtest"

// configureTLS makes the control plane use mutual TLS, and with usesAuth a server on which authentication is enabled.
//
// kube-apiserver cannot send a token, so the Common Name of its client certificate identifies it. The server
// keeps a port without TLS, on which envtest checks its health.
func configureTLS(t *testing.T, plane *envtest.ControlPlane, usesAuth bool) {
	authority, certificate, key := writeCertificates(t)
	plain, secure := freeURL(t, "http"), freeURL(t, "https")
	plane.Etcd = &envtest.Etcd{URL: plain}
	if usesAuth {
		plane.Etcd.DataDir = dataDirWithAuth(t)
	}
	plane.Etcd.Configure().
		Set("listen-client-urls", plain.String()+","+secure.String()).
		Set("client-cert-auth", "true").
		Set("trusted-ca-file", authority).
		Set("cert-file", certificate).
		Set("key-file", key)
	plane.GetAPIServer().Configure().
		Set("etcd-servers", secure.String()).
		Set("etcd-cafile", authority).
		Set("etcd-certfile", certificate).
		Set("etcd-keyfile", key)
}

// checkAuthIsEnabled fails the test unless the server rejects a request that has no identity.
func checkAuthIsEnabled(t *testing.T, server *url.URL) {
	if _, body := post(t, server, "kv/range", `{"key": "AA=="}`); !strings.Contains(body, "user name is empty") {
		t.Fatalf("a request without an identity was not rejected: %s", body)
	}
}

// dataDirWithAuth returns a data directory in which authentication is enabled and the role of user may read and
// write all keys. envtest starts kube-apiserver right after the server, so this has to be prepared beforehand.
func dataDirWithAuth(t *testing.T) string {
	server := &envtest.Etcd{DataDir: t.TempDir()}
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := server.Stop(); err != nil {
			t.Errorf("stop: %v", err)
		}
	}()
	call := func(path, request string) {
		if status, body := post(t, server.URL, path, request); status != http.StatusOK {
			t.Fatalf("%s failed with status %d: %s", path, status, body)
		}
	}
	call("auth/user/add", `{"name": "root", "password": "`+rootPassword+`"}`)
	call("auth/user/add", `{"name": "`+user+`", "options": {"no_password": true}}`)
	for _, name := range []string{"root", user} {
		call("auth/role/add", `{"name": "`+name+`"}`)
		call("auth/user/grant", `{"user": "`+name+`", "role": "`+name+`"}`)
	}
	call("auth/role/grant", `{"name": "`+user+`", "perm": {"permType": "READWRITE", "key": "AA==", "range_end": "AA=="}}`)
	call("auth/enable", `{}`)
	return server.DataDir
}

// post sends a request to the JSON gateway and returns the status and the body of the response.
func post(t *testing.T, server *url.URL, path, request string) (int, string) {
	response, err := http.Post(server.JoinPath("v3", path).String(), "application/json", strings.NewReader(request))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode, string(body)
}

// writeCertificates returns the paths of the certificate of a new authority, of a certificate that it has issued
// to user, and of the key for that certificate. The server presents the same certificate as the client.
func writeCertificates(t *testing.T) (authority, certificate, key string) {
	directory := t.TempDir()
	write := func(name, kind string, der []byte, err error) string {
		path := filepath.Join(directory, name)
		if err == nil {
			err = os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		return path
	}
	newKey := func() *ecdsa.PrivateKey {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		return key
	}
	issuerKey, leafKey := newKey(), newKey()
	from, until := time.Now().Add(-time.Hour), time.Now().Add(time.Hour)
	issuer := &x509.Certificate{
		Subject: pkix.Name{CommonName: "envtest"}, NotBefore: from, NotAfter: until,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	leaf := &x509.Certificate{
		Subject: pkix.Name{CommonName: user}, NotBefore: from, NotAfter: until,
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, issuer, issuer, issuerKey.Public(), issuerKey)
	authority = write("authority.pem", "CERTIFICATE", der, err)
	der, err = x509.CreateCertificate(rand.Reader, leaf, issuer, leafKey.Public(), issuerKey)
	certificate = write("certificate.pem", "CERTIFICATE", der, err)
	der, err = x509.MarshalPKCS8PrivateKey(leafKey)
	return authority, certificate, write("key.pem", "PRIVATE KEY", der, err)
}

// takenAddresses is the set of addresses that freeURL has returned.
var takenAddresses sync.Map

// freeURL returns a loopback URL with a port that is currently free. It never returns a port twice, because the
// server that is to use the port may not have bound it yet.
func freeURL(t *testing.T, scheme string) *url.URL {
	for {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		address := listener.Addr().String()
		listener.Close()
		if _, isTaken := takenAddresses.LoadOrStore(address, true); !isTaken {
			return &url.URL{Scheme: scheme, Host: address}
		}
	}
}
