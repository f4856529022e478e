package envtest

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

const (
	// secretsPerDisk is the number of large objects that are created while a disk is full. Together they exceed
	// the space that a member has preallocated and what it buffers in memory, so the member must stop applying.
	secretsPerDisk = 160
	secretBytes    = 900 << 10
)

// TestFullDisk checks that one watch keeps delivering while the disk of a member fills up, if the API server has the
// endpoints of all members.
//
// The API server's own watch is on a member of its choice, and stays there while that member serves. The test
// therefore fills each disk in turn.
func TestFullDisk(t *testing.T) {
	etcdDir, subject := os.Getenv("SUITE_ETCD_DIR"), filepath.Join(os.Getenv("KUBEBUILDER_ASSETS"), "etcd")
	if etcdDir == "" {
		t.Fatal("run this test with full-disk.sh")
	}
	ca := newAuthority(t)
	nodes := startCluster(t, ca, subject, etcdDir, mountDisk)
	api := startAPIServer(t, ca, nodes...)
	watcher, err := api.Watch(t.Context(), &corev1.ConfigMapList{}, client.InNamespace("default"))
	must(t, err)
	defer watcher.Stop()

	for _, n := range nodes {
		filler := filepath.Join(n.disk, "filler")
		for range secretsPerDisk {
			// The member frees some of its own space, which the filler takes as well.
			fill(t, filler)
			create(t, api, &corev1.Secret{Data: map[string][]byte{"key": make([]byte, secretBytes)}})
			expectEvent(t, api, watcher, n)
		}
		n.waitForLog(t, "sending clients to the other members")
		must(t, os.Remove(filler))
		n.waitForLog(t, "serving clients again")
		n.waitForProbe(t, "/readyz", 200)
	}
}

// mountDisk returns a new directory with a file system of its own. full-disk.sh provides the mount namespace.
func mountDisk(t *testing.T) string {
	directory := t.TempDir()
	must(t, syscall.Mount("none", directory, "tmpfs", 0, "size=1g"))
	t.Cleanup(func() { must(t, syscall.Unmount(directory, syscall.MNT_DETACH)) })
	return directory
}

// fill extends a file until it has taken all free space of its file system.
func fill(t *testing.T, path string) {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	must(t, err)
	defer file.Close()
	for block := make([]byte, 1<<20); err == nil; {
		_, err = file.Write(block)
	}
	if !errors.Is(err, syscall.ENOSPC) {
		t.Fatal(err)
	}
}

// create stores object under a new name. It retries, because a request that is in flight on a member when its disk
// becomes full may fail.
func create(t *testing.T, api *apiServer, object client.Object) {
	object.SetNamespace(metav1.NamespaceDefault)
	object.SetGenerateName("object-")
	eventually(t, "creating an object", func() error {
		ctx, cancel := context.WithTimeout(t.Context(), hangTimeout)
		defer cancel()
		return api.Create(ctx, object)
	})
}

// expectEvent creates a ConfigMap, and waits until watcher reports it. full is the node whose disk has been filled.
func expectEvent(t *testing.T, api *apiServer, watcher watch.Interface, full *node) {
	created := &corev1.ConfigMap{}
	create(t, api, created)
	for timeout := time.After(hangTimeout); ; {
		select {
		case event := <-watcher.ResultChan():
			object, isConfigMap := event.Object.(*corev1.ConfigMap)
			if !isConfigMap {
				t.Fatalf("the watch has ended while the disk of %s is full: %v", full.name, event.Object)
			}
			if object.Name == created.Name {
				return
			}
		case <-timeout:
			t.Fatalf("the watch is open but silent while the disk of %s is full", full.name)
		}
	}
}
