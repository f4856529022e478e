package envtest

import (
	"bytes"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

// hangTimeout is the time after which a step is considered to hang.
const hangTimeout = 2 * time.Minute

// eventually repeats attempt until it succeeds, and fails the test if it has not after hangTimeout.
func eventually(t *testing.T, what string, attempt func() error) {
	t.Helper()
	deadline := time.Now().Add(hangTimeout)
	for err := attempt(); err != nil; err = attempt() {
		if time.Now().After(deadline) {
			t.Fatalf("%s: %v", what, err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// authority issues certificates with the key type, names and extensions that kubeadm uses for etcd.
type authority struct {
	directory   string
	certificate *x509.Certificate
	key         *rsa.PrivateKey
}

// newAuthority creates the authority, and the client certificate of kube-apiserver.
func newAuthority(t *testing.T) *authority {
	ca := &authority{directory: t.TempDir()}
	ca.certificate, ca.key = ca.issue(t, "ca", &x509.Certificate{
		Subject: pkix.Name{CommonName: "etcd-ca"}, DNSNames: []string{"etcd-ca"},
		IsCA: true, KeyUsage: x509.KeyUsageCertSign,
	})
	ca.issue(t, "client", &x509.Certificate{
		Subject:     pkix.Name{CommonName: "kube-apiserver-etcd-client"},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	})
	return ca
}

func (ca *authority) path(name string) string {
	return filepath.Join(ca.directory, name)
}

// issue writes NAME.crt and NAME.key. The first certificate, which is the authority's, signs itself.
func (ca *authority) issue(t *testing.T, name string, template *x509.Certificate) (*x509.Certificate, *rsa.PrivateKey) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	must(t, err)
	template.NotBefore, template.NotAfter = time.Now().Add(-time.Hour), time.Now().AddDate(1, 0, 0)
	template.KeyUsage |= x509.KeyUsageDigitalSignature | x509.KeyUsageKeyEncipherment
	template.BasicConstraintsValid = true
	issuer, issuerKey := ca.certificate, ca.key
	if issuer == nil {
		issuer, issuerKey = template, key
	}
	der, err := x509.CreateCertificate(rand.Reader, template, issuer, key.Public(), issuerKey)
	must(t, err)
	for suffix, block := range map[string]*pem.Block{
		".crt": {Type: "CERTIFICATE", Bytes: der},
		".key": {Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)},
	} {
		must(t, os.WriteFile(ca.path(name+suffix), pem.EncodeToMemory(block), 0o600))
	}
	certificate, err := x509.ParseCertificate(der)
	must(t, err)
	return certificate, key
}

// node is the etcd pod of one control plane node. An address in 127.0.0.0/8 stands in for the node's own.
type node struct {
	name string
	// local is the client URL that the node's API server uses.
	local         *url.URL
	peer, metrics string
	flags         []string
	// disk is the parent of the data directory.
	disk    string
	logPath string
	process *exec.Cmd
}

// startCluster runs program on three nodes as kubeadm does: the first founds the cluster, and each other
// joins as a learner and is then promoted. The flags are those of kubeadm 1.34. etcdDir contains etcdctl, and
// newDisk returns a directory for the data of a node.
func startCluster(t *testing.T, ca *authority, program, etcdDir string, newDisk func(*testing.T) string) []*node {
	var nodes []*node
	var initialCluster []string
	for number := 1; number <= 3; number++ {
		name, address, directory := fmt.Sprint("cp", number), net.IPv4(127, 0, 0, byte(10+number)), t.TempDir()
		for _, kind := range []string{"-server", "-peer"} {
			ca.issue(t, name+kind, &x509.Certificate{
				Subject: pkix.Name{CommonName: name}, DNSNames: []string{name, "localhost"},
				IPAddresses: []net.IP{address, net.IPv4(127, 0, 0, 1), net.IPv6loopback},
				ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
			})
		}
		n := &node{name: name, disk: newDisk(t), local: freeURL(t, "https"), metrics: freeURL(t, "http").String()}
		n.peer = fmt.Sprintf("https://%s:%s", address, freeURL(t, "https").Port())
		n.logPath = filepath.Join(directory, "log")
		advertised := fmt.Sprintf("https://%s:%s", address, n.local.Port())
		initialCluster = append(initialCluster, name+"="+n.peer)
		n.flags = []string{
			"--advertise-client-urls=" + advertised,
			"--cert-file=" + ca.path(name+"-server.crt"),
			"--client-cert-auth=true",
			"--data-dir=" + filepath.Join(n.disk, "data"),
			"--feature-gates=InitialCorruptCheck=true",
			"--initial-advertise-peer-urls=" + n.peer,
			"--initial-cluster=" + strings.Join(initialCluster, ","),
			"--key-file=" + ca.path(name+"-server.key"),
			"--listen-client-urls=" + n.local.String() + "," + advertised,
			"--listen-metrics-urls=" + n.metrics,
			"--listen-peer-urls=" + n.peer,
			"--name=" + name,
			"--peer-cert-file=" + ca.path(name+"-peer.crt"),
			"--peer-client-cert-auth=true",
			"--peer-key-file=" + ca.path(name+"-peer.key"),
			"--peer-trusted-ca-file=" + ca.path("ca.crt"),
			"--snapshot-count=10000",
			"--trusted-ca-file=" + ca.path("ca.crt"),
			"--watch-progress-notify-interval=5s",
		}
		t.Cleanup(func() {
			n.kill()
			if t.Failed() {
				t.Logf("log of %s:\n%s", name, n.log())
			}
		})
		nodes = append(nodes, n)
		if number == 1 {
			n.start(t, program)
		} else {
			n.join(t, ca, program, etcdDir, nodes[0])
		}
		n.waitForProbe(t, "/readyz", 200)
	}
	return nodes
}

// join adds the node to the cluster of first as a learner, starts program on it, and promotes it.
func (n *node) join(t *testing.T, ca *authority, program, etcdDir string, first *node) {
	etcdctl := func(args ...string) (output []byte) {
		args = append(args, "--endpoints="+first.local.String(), "--command-timeout=1m",
			"--cacert="+ca.path("ca.crt"), "--cert="+ca.path("client.crt"), "--key="+ca.path("client.key"))
		eventually(t, "etcdctl "+args[0]+" "+args[1], func() (err error) {
			if output, err = exec.Command(filepath.Join(etcdDir, "etcdctl"), args...).CombinedOutput(); err != nil {
				return fmt.Errorf("%w: %s", err, output)
			}
			return nil
		})
		return output
	}
	output := etcdctl("member", "add", n.name, "--learner", "--peer-urls="+n.peer)
	id := regexp.MustCompile(`Member +([0-9a-f]+) added`).FindSubmatch(output)
	if id == nil {
		t.Fatalf("etcdctl printed no member ID: %s", output)
	}
	n.flags = append(n.flags, "--initial-cluster-state=existing")
	n.start(t, program)
	etcdctl("member", "promote", string(id[1]))
}

// start runs program with the node's flags. Its output is appended to that of the earlier processes.
func (n *node) start(t *testing.T, program string) {
	log, err := os.OpenFile(n.logPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	must(t, err)
	defer log.Close()
	n.process = exec.Command(program, n.flags...)
	n.process.Stdout, n.process.Stderr = log, log
	must(t, n.process.Start())
}

func (n *node) kill() {
	if n.process != nil && n.process.Process != nil {
		// Both calls fail only in ways that mean that the process has ended.
		_ = n.process.Process.Kill()
		_ = n.process.Wait()
	}
}

// replace does what the kubelet does on each of nodes when the image changes. It sends SIGTERM, sends SIGKILL after
// the default grace period, and starts program as soon as the old process has exited.
func replace(t *testing.T, program string, nodes ...*node) {
	exited := make(chan *node, len(nodes))
	for _, n := range nodes {
		process := n.process
		must(t, process.Process.Signal(syscall.SIGTERM))
		go func() {
			defer time.AfterFunc(30*time.Second, func() { _ = process.Process.Kill() }).Stop()
			_ = process.Wait()
			exited <- n
		}()
	}
	for range nodes {
		(<-exited).start(t, program)
	}
}

func (n *node) log() []byte {
	log, _ := os.ReadFile(n.logPath)
	return log
}

func (n *node) waitForLog(t *testing.T, text string) {
	t.Helper()
	eventually(t, n.name, func() error {
		if !bytes.Contains(n.log(), []byte(text)) {
			return errors.New("the log does not contain: " + text)
		}
		return nil
	})
}

// waitForProbe repeats the kubelet's probe of path until the response has the given status.
func (n *node) waitForProbe(t *testing.T, path string, status int) {
	t.Helper()
	eventually(t, path+" of "+n.name, func() error {
		response, err := (&http.Client{Timeout: 15 * time.Second}).Get(n.metrics + path)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != status {
			return fmt.Errorf("the status is %d instead of %d", response.StatusCode, status)
		}
		return nil
	})
}
