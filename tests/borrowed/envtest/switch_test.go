package envtest

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apimachinery/pkg/api/equality"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

// TestSwitch follows docs/guides/migrate-from-etcd.md on a cluster with kubeadm's flags and certificates.
//
// As under kubeadm, each API server uses only the member on its own node. One runs on the node that is switched
// first, and one on a node that is switched with the rest. Neither is restarted, and both receive writes throughout.
// Afterwards, both must return every object unchanged, including its resource version.
func TestSwitch(t *testing.T) {
	etcdDir, subject := os.Getenv("SUITE_ETCD_DIR"), filepath.Join(os.Getenv("KUBEBUILDER_ASSETS"), "etcd")
	if etcdDir == "" {
		t.Fatal("run this test with switch.sh")
	}
	ca := newAuthority(t)
	nodes := startCluster(t, ca, filepath.Join(etcdDir, "etcd"), etcdDir, (*testing.T).TempDir)
	first, last := startAPIServer(t, ca, nodes[0]), startAPIServer(t, ca, nodes[2])
	populate(t, last)
	expected := listAll(t, last)
	before := len(expected)

	writers := []*writer{startWriter(t, first, "first"), startWriter(t, last, "last")}
	for _, w := range writers {
		w.waitForWrites(t)
	}
	replace(t, subject, nodes[0])
	nodes[0].waitForLog(t, "waiting for more members to be switched")
	nodes[0].waitForProbe(t, "/livez", 200)
	nodes[0].waitForProbe(t, "/readyz", 503)
	// The startup probe kills a member that waits for long.
	nodes[0].kill()
	nodes[0].start(t, subject)
	nodes[0].waitForProbe(t, "/livez", 200)
	writers[1].waitForWrites(t)

	replace(t, subject, nodes[1:]...)
	for _, n := range nodes {
		n.waitForLog(t, "verified the data imported from etcd")
		n.waitForProbe(t, "/readyz", 200)
		if bytes.Contains(n.log(), []byte("the imported or repaired data differs")) {
			t.Errorf("%s had to be repaired", n.name)
		}
	}
	for _, w := range writers {
		w.waitForWrites(t)
		expected = append(expected, w.stop()...)
	}

	for _, api := range []*apiServer{first, last} {
		checkUnchanged(t, api, expected)
	}
	t.Logf("%d objects from before the switch and %d written during it are unchanged", before, len(expected)-before)
}

// apiServer is a client of one running kube-apiserver.
type apiServer struct {
	client.WithWatch
	config *rest.Config
}

// startAPIServer starts a kube-apiserver that uses the members on nodes.
func startAPIServer(t *testing.T, ca *authority, nodes ...*node) *apiServer {
	var endpoints []string
	for _, n := range nodes {
		endpoints = append(endpoints, n.local.String())
	}
	server := &envtest.APIServer{
		Path: filepath.Join(os.Getenv("KUBEBUILDER_ASSETS"), "kube-apiserver"), EtcdURL: nodes[0].local,
		StartTimeout: hangTimeout, StopTimeout: hangTimeout,
	}
	server.Configure().
		Set("etcd-servers", strings.Join(endpoints, ",")).
		Set("etcd-cafile", ca.path("ca.crt")).
		Set("etcd-certfile", ca.path("client.crt")).
		Set("etcd-keyfile", ca.path("client.key"))
	must(t, server.Start())
	t.Cleanup(func() {
		if err := server.Stop(); err != nil {
			t.Errorf("stop: %v", err)
		}
	})
	admin, err := (&envtest.ControlPlane{APIServer: server}).AddUser(
		envtest.User{Name: "admin", Groups: []string{"system:masters"}},
		&rest.Config{QPS: 1000, Burst: 1000, WarningHandler: rest.NoWarnings{}})
	must(t, err)
	api, err := client.NewWithWatch(admin.Config(), client.Options{})
	must(t, err)
	return &apiServer{api, admin.Config()}
}

func newObject(kind schema.GroupVersionKind, name string) *unstructured.Unstructured {
	object := &unstructured.Unstructured{}
	object.SetGroupVersionKind(kind)
	object.SetNamespace("default")
	object.SetName(name)
	object.SetAnnotations(map[string]string{"name": name})
	return object
}

// populate creates objects of a built-in and a custom resource, of which some are updated or deleted, and an event,
// which has a lease.
func populate(t *testing.T, api *apiServer) {
	_, err := envtest.InstallCRDs(api.config, envtest.CRDInstallOptions{
		CRDs: []*apiextensionsv1.CustomResourceDefinition{widgetDefinition()}, MaxTime: hangTimeout,
	})
	must(t, err)
	for _, kind := range []schema.GroupVersionKind{corev1.SchemeGroupVersion.WithKind("Secret"), widgetKind} {
		for number := range objects {
			object := newObject(kind, fmt.Sprint("object-", number))
			must(t, api.Create(t.Context(), object))
			switch number % 4 {
			case 0:
				object.SetLabels(map[string]string{"updated": "true"})
				must(t, api.Update(t.Context(), object))
			case 1:
				must(t, api.Delete(t.Context(), object))
			}
		}
	}
	must(t, api.Create(t.Context(), &corev1.Event{
		ObjectMeta:     metav1.ObjectMeta{Namespace: "default", Name: "leased"},
		InvolvedObject: corev1.ObjectReference{Namespace: "default"},
	}))
}

// listAll returns the stored objects of every resource, except those in which the API servers keep recording that
// they are alive.
func listAll(t *testing.T, api *apiServer) (all []*unstructured.Unstructured) {
	groups, err := discovery.NewDiscoveryClientForConfigOrDie(api.config).ServerPreferredResources()
	must(t, err)
	for _, group := range groups {
		for _, resource := range group.APIResources {
			isHeartbeat := slices.Contains([]string{"leases", "endpoints", "endpointslices"}, resource.Name)
			if isHeartbeat || !slices.Contains(resource.Verbs, "watch") {
				continue
			}
			list := &unstructured.UnstructuredList{}
			list.SetGroupVersionKind(schema.FromAPIVersionAndKind(group.GroupVersion, resource.Kind+"List"))
			must(t, api.List(t.Context(), list))
			for index := range list.Items {
				all = append(all, &list.Items[index])
			}
		}
	}
	return all
}

// checkUnchanged compares expected with the result of reading each object, which comes from the store, and with the
// result of listing all objects, which comes from the API server's watch cache.
func checkUnchanged(t *testing.T, api *apiServer, expected []*unstructured.Unstructured) {
	id := func(object *unstructured.Unstructured) string {
		return fmt.Sprint(object.GroupVersionKind(), " ", client.ObjectKeyFromObject(object))
	}
	listed := map[string]*unstructured.Unstructured{}
	for _, object := range listAll(t, api) {
		listed[id(object)] = object
	}
	for _, want := range expected {
		read := newObject(want.GroupVersionKind(), "")
		must(t, api.Get(t.Context(), client.ObjectKeyFromObject(want), read))
		for _, got := range []*unstructured.Unstructured{read, listed[id(want)]} {
			if !equality.Semantic.DeepEqual(got, want) {
				t.Errorf("%s has changed from %v to %v", id(want), want, got)
			}
		}
		delete(listed, id(want))
	}
	for name, object := range listed {
		// A write that was not acknowledged may have taken effect.
		if object.GetLabels()["writer"] == "" {
			t.Errorf("%s has appeared", name)
		}
	}
}

// writer keeps creating ConfigMaps through one API server.
type writer struct {
	count atomic.Int64
	// stop ends the writes, and returns the objects whose creation was acknowledged.
	stop func() []*unstructured.Unstructured
}

func startWriter(t *testing.T, api *apiServer, name string) *writer {
	ctx, cancel := context.WithCancel(t.Context())
	var created []*unstructured.Unstructured
	var running sync.WaitGroup
	w := &writer{stop: func() []*unstructured.Unstructured {
		cancel()
		running.Wait()
		return created
	}}
	running.Go(func() {
		for number := 0; ctx.Err() == nil; number++ {
			object := newObject(corev1.SchemeGroupVersion.WithKind("ConfigMap"), fmt.Sprint(name, "-", number))
			object.SetLabels(map[string]string{"writer": name})
			if api.Create(ctx, object) == nil {
				created = append(created, object)
				w.count.Add(1)
			}
			time.Sleep(50 * time.Millisecond)
		}
	})
	return w
}

// waitForWrites waits until 20 more writes have been acknowledged.
func (w *writer) waitForWrites(t *testing.T) {
	t.Helper()
	target := w.count.Load() + 20
	eventually(t, "writing through the API server", func() error {
		if missing := target - w.count.Load(); missing > 0 {
			return fmt.Errorf("%d writes are missing", missing)
		}
		return nil
	})
}
