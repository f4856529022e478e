// Package testserver replaces k8s.io/apiserver/pkg/storage/etcd3/testserver.
//
// It has the same functions as the original. Instead of embedding etcd, it starts the program named by
// ETCD_UNDER_TEST, so that apiserver's tests can run against any etcd-compatible server. Each test gets a new
// server. run.sh replaces the original with this package.
package testserver

import (
	"bytes"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const (
	startTimeout = 60 * time.Second
	dialTimeout  = 10 * time.Second
	readyLine    = "ready to serve client requests"
)

// T is the name by which apiserver's helpers refer to a test.
type T = testing.TB

// newConfig returns the configuration of a single member with free ports and a temporary data directory.
// Tests may change its fields, but only those that the function arguments reads are passed to the server.
func newConfig(t testing.TB) *embed.Config {
	t.Helper()
	client, peer := freeURLs(t)
	config := embed.NewConfig()
	// The original disables fsync too, because some tests allow only 100 ms for a compaction.
	config.UnsafeNoFsync = true
	config.Dir = filepath.Join(t.TempDir(), "data")
	config.ListenClientUrls, config.AdvertiseClientUrls = []url.URL{client}, []url.URL{client}
	config.ListenPeerUrls, config.AdvertisePeerUrls = []url.URL{peer}, []url.URL{peer}
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	return config
}

// RunEtcd starts the server and, like the original, returns a client that records its requests. The server is
// killed when the test ends. If it exits earlier, the test fails.
func RunEtcd(t T, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	config := newConfig(t)
	for _, change := range changes {
		change(config)
	}
	// A test of TLS brings its own certificates.
	if os.Getenv("SUITE_TLS") != "" && config.ClientTLSInfo.Empty() {
		requireMutualTLS(config)
	}
	start(t, arguments(config))
	tls, err := config.ClientTLSInfo.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	clientConfig := clientv3.Config{
		TLS:         tls,
		Endpoints:   strings.Split(join(config.AdvertiseClientUrls), ","),
		DialTimeout: dialTimeout,
		Logger:      zap.NewNop(),
	}
	var client *kubernetes.Client
	if usesAuth {
		client = connectWithAuth(t, clientConfig)
	} else {
		client = connect(t, clientConfig)
	}
	recorder := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, recorder)
	client.Kubernetes = recorder
	return client
}

// requireMutualTLS makes the server and its client use the certificate that run.sh has issued.
func requireMutualTLS(config *embed.Config) {
	directory, info := os.Getenv("SUITE_CERTIFICATES"), &config.ClientTLSInfo
	info.CertFile, info.KeyFile = filepath.Join(directory, "anonymous.crt"), filepath.Join(directory, "anonymous.key")
	// This makes the server require a certificate. Users are still identified by their tokens.
	info.TrustedCAFile = filepath.Join(directory, "ca.crt")
	config.ListenClientUrls[0].Scheme, config.AdvertiseClientUrls[0].Scheme = "https", "https"
}

func connect(t testing.TB, config clientv3.Config) *kubernetes.Client {
	t.Helper()
	client, err := kubernetes.New(config)
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// arguments converts the fields of config that apiserver's tests set into command-line flags.
func arguments(config *embed.Config) []string {
	arguments := []string{
		"--name=" + config.Name,
		"--data-dir=" + config.Dir,
		"--listen-client-urls=" + join(config.ListenClientUrls),
		"--advertise-client-urls=" + join(config.AdvertiseClientUrls),
		"--listen-peer-urls=" + join(config.ListenPeerUrls),
		"--initial-advertise-peer-urls=" + join(config.AdvertisePeerUrls),
		"--initial-cluster=" + config.InitialCluster,
	}
	for _, flag := range []struct {
		name, value string
		isSet       bool
	}{
		{"unsafe-no-fsync", "true", config.UnsafeNoFsync},
		{"bcrypt-cost", "4", usesAuth},
		{"quota-backend-bytes", strconv.FormatInt(config.QuotaBackendBytes, 10), config.QuotaBackendBytes != 0},
		{
			"watch-progress-notify-interval", config.WatchProgressNotifyInterval.String(),
			config.WatchProgressNotifyInterval != 0,
		},
		{"cert-file", config.ClientTLSInfo.CertFile, config.ClientTLSInfo.CertFile != ""},
		{"key-file", config.ClientTLSInfo.KeyFile, config.ClientTLSInfo.KeyFile != ""},
		{"trusted-ca-file", config.ClientTLSInfo.TrustedCAFile, config.ClientTLSInfo.TrustedCAFile != ""},
	} {
		if flag.isSet {
			arguments = append(arguments, "--"+flag.name+"="+flag.value)
		}
	}
	return arguments
}

// start runs the server and waits until it logs that it is ready.
func start(t testing.TB, arguments []string) {
	t.Helper()
	program := os.Getenv("ETCD_UNDER_TEST")
	if program == "" {
		t.Fatal("set ETCD_UNDER_TEST to the path of the server program")
	}
	log := filepath.Join(t.TempDir(), "log")
	file, err := os.Create(log)
	if err != nil {
		t.Fatal(err)
	}
	command := exec.Command(program, arguments...)
	command.Stdout, command.Stderr = file, file
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	file.Close()
	exited := make(chan struct{})
	go func() {
		command.Wait()
		close(exited)
	}()
	t.Cleanup(func() {
		select {
		case <-exited:
			t.Errorf("the server exited unexpectedly: %v\n%s", command.ProcessState, tail(log))
		default:
			command.Process.Kill()
			<-exited
		}
	})
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(5 * time.Millisecond) {
		output, _ := os.ReadFile(log)
		if bytes.Contains(output, []byte(readyLine)) {
			return
		}
		select {
		case <-exited:
			t.Fatal("the server did not start")
		default:
		}
		if time.Now().After(deadline) {
			t.Fatalf("the server was not ready after %v:\n%s", startTimeout, tail(log))
		}
	}
}

// freeURLs returns two URLs with different ports that are currently free. Another process could take a port
// before the server binds it, but that is rare, because there are thousands of ephemeral ports.
func freeURLs(t testing.TB) (client, peer url.URL) {
	t.Helper()
	for _, address := range []*url.URL{&client, &peer} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		// The first listener stays open, so that the kernel cannot choose its port again.
		defer listener.Close()
		*address = url.URL{Scheme: "http", Host: listener.Addr().String()}
	}
	return client, peer
}

func join(urls []url.URL) string {
	var list []string
	for _, url := range urls {
		list = append(list, url.String())
	}
	return strings.Join(list, ",")
}

// tail returns the last 4 KiB of a log file, for failure messages.
func tail(log string) []byte {
	const bytesMax = 4096
	text, _ := os.ReadFile(log)
	return text[max(0, len(text)-bytesMax):]
}
