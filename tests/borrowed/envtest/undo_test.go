package envtest

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

const (
	// shop is the namespace that is deleted. The name of its neighbour begins with the same letters.
	shop, neighbour = "shop", "shop-staging"
	// observationTime is how long the controllers get to delete a restored object again.
	observationTime = time.Minute
)

// TestUndoOfDeletedNamespace restores a namespace that is gone. The history is compacted, so the source is a backup.
func TestUndoOfDeletedNamespace(t *testing.T) {
	c := startShop(t)
	backup := t.TempDir()
	runBackup := c.command("backup", "run", "--to", backup)
	if os.Getenv("SUITE_AUTH") != "" {
		runBackup.Env = append(runBackup.Env, "ETCDCTL_USER=root:"+rootPassword)
	}
	startProcess(t, runBackup)
	c.waitForBackup(t, backup, "create")

	point := c.deleteShop(t)
	eventually(t, "deleting the namespace", func() error {
		c.finalizeWidgets(t)
		return c.isGone(t, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: shop}})
	})
	c.waitForBackup(t, backup, "delete")
	c.compact(t, c.changeNeighbour(t))

	c.undoAndCheck(t, point, "--from", backup)
}

// TestUndoOfTerminatingNamespace restores a namespace whose deletion waits for a finalizer. The source is the history.
func TestUndoOfTerminatingNamespace(t *testing.T) {
	c := startShop(t)
	point := c.deleteShop(t)
	eventually(t, "emptying the namespace", func() error {
		left := c.inventory(t, shop)
		if len(left) != 2 || !left["Namespace "+shop].isTerminating || !left["Widget web"].isTerminating {
			return fmt.Errorf("these objects are left: %v", left)
		}
		return nil
	})
	c.changeNeighbour(t)

	c.undoAndCheck(t, point)
}

// shopCluster is a control plane with the namespaces shop and neighbour. It has no nodes, so its Pods stay pending.
type shopCluster struct {
	*apiServer
	// gateway is a URL of the server without TLS.
	gateway *url.URL
	// connection has the variables with which a subcommand connects to the server as kube-apiserver does.
	connection            []string
	kubeconfig            string
	stopControllerManager func()
	// original has the inventory of each namespace before the deletion.
	original map[string]map[string]objectState
}

type objectState struct {
	uid           types.UID
	isTerminating bool
}

func startShop(t *testing.T) *shopCluster {
	if os.Getenv("SUITE_CONTROLLER_MANAGER") == "" {
		t.Fatal("run this test with undo.sh")
	}
	environment := &envtest.Environment{
		CRDs:              []*apiextensionsv1.CustomResourceDefinition{widgetDefinition()},
		CRDInstallOptions: envtest.CRDInstallOptions{MaxTime: hangTimeout},
	}
	// The tests decide when the history is compacted.
	flags := environment.ControlPlane.GetAPIServer().Configure().Set("etcd-compaction-interval", "0")
	config := startEnvironment(t, environment)
	config.WarningHandler = rest.NoWarnings{}
	api, err := client.NewWithWatch(config, client.Options{})
	must(t, err)

	c := &shopCluster{apiServer: &apiServer{api, config}, kubeconfig: filepath.Join(t.TempDir(), "kubeconfig")}
	c.gateway = environment.ControlPlane.Etcd.URL
	// With TLS, the flags override this endpoint.
	c.connection = []string{"ETCDCTL_ENDPOINTS=" + c.gateway.String()}
	for flag, variable := range map[string]string{
		"etcd-servers": "ENDPOINTS", "etcd-cafile": "CACERT", "etcd-certfile": "CERT", "etcd-keyfile": "KEY",
	} {
		for _, value := range flags.Get(flag).Get(nil) {
			c.connection = append(c.connection, "ETCDCTL_"+variable+"="+value)
		}
	}
	must(t, os.WriteFile(c.kubeconfig, environment.KubeConfig, 0o600))
	c.startControllerManager(t)
	c.original = map[string]map[string]objectState{shop: c.deploy(t, shop), neighbour: c.deploy(t, neighbour)}
	return c
}

// startControllerManager returns when the garbage collector works, which it shows by deleting an object whose owner
// does not exist.
func (c *shopCluster) startControllerManager(t *testing.T) {
	c.stopControllerManager = startProcess(t, exec.Command(os.Getenv("SUITE_CONTROLLER_MANAGER"),
		"--kubeconfig="+c.kubeconfig, "--leader-elect=false", "--secure-port=0"))
	orphan := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{
		Namespace: metav1.NamespaceDefault, Name: "orphan",
		OwnerReferences: []metav1.OwnerReference{{APIVersion: "v1", Kind: "ConfigMap", Name: "absent", UID: "absent"}},
	}}
	must(t, c.Create(t.Context(), orphan))
	eventually(t, "collecting garbage", func() error { return c.isGone(t, orphan) })
}

// deploy creates a namespace with an application, and a retained volume of the same name for its claim. It returns the
// inventory when the controllers have added their objects.
func (c *shopCluster) deploy(t *testing.T, namespace string) (inventory map[string]objectState) {
	meta := metav1.ObjectMeta{Namespace: namespace, Name: "web"}
	labels := map[string]string{"app": "web"}
	size := corev1.ResourceList{corev1.ResourceStorage: resource.MustParse("1Gi")}
	modes := []corev1.PersistentVolumeAccessMode{corev1.ReadWriteOnce}
	widget := newObject(widgetKind, meta.Name)
	widget.SetNamespace(namespace)
	widget.SetFinalizers([]string{"kontiki.test/cleanup"})
	for _, object := range []client.Object{
		&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: namespace}},
		&corev1.PersistentVolume{ObjectMeta: metav1.ObjectMeta{Name: namespace}, Spec: corev1.PersistentVolumeSpec{
			Capacity: size, AccessModes: modes, StorageClassName: namespace,
			PersistentVolumeReclaimPolicy: corev1.PersistentVolumeReclaimRetain,
			PersistentVolumeSource: corev1.PersistentVolumeSource{
				HostPath: &corev1.HostPathVolumeSource{Path: t.TempDir()},
			},
		}},
		&corev1.PersistentVolumeClaim{ObjectMeta: meta, Spec: corev1.PersistentVolumeClaimSpec{
			Resources: corev1.VolumeResourceRequirements{Requests: size}, AccessModes: modes, StorageClassName: &namespace,
		}},
		&corev1.ConfigMap{ObjectMeta: meta, Data: map[string]string{"color": "blue"}},
		&corev1.Secret{ObjectMeta: meta, StringData: map[string]string{"token": "example"}},
		&corev1.Service{ObjectMeta: meta, Spec: corev1.ServiceSpec{Selector: labels, Ports: []corev1.ServicePort{{Port: 80}}}},
		&appsv1.Deployment{ObjectMeta: meta, Spec: appsv1.DeploymentSpec{
			Replicas: new(int32(2)),
			Selector: &metav1.LabelSelector{MatchLabels: labels},
			Template: corev1.PodTemplateSpec{
				ObjectMeta: metav1.ObjectMeta{Labels: labels},
				Spec:       corev1.PodSpec{Containers: []corev1.Container{{Name: "web", Image: "web"}}},
			},
		}},
		widget,
	} {
		must(t, c.Create(t.Context(), object))
	}
	eventually(t, "binding the claim", func() error { return c.isBound(t, namespace) })
	eventually(t, "deploying the application", func() error {
		// The controllers add a ReplicaSet, two Pods, a ServiceAccount and the ConfigMap kube-root-ca.crt to the Namespace
		// and its six objects.
		if inventory = c.inventory(t, namespace); len(inventory) != 12 {
			return fmt.Errorf("the objects are %v", inventory)
		}
		return nil
	})
	return inventory
}

// inventory returns the state of a Namespace and of the objects in it by kind and name, without Events.
func (c *shopCluster) inventory(t *testing.T, namespace string) map[string]objectState {
	states := map[string]objectState{}
	for _, object := range listAll(t, c.apiServer) {
		name := object.GetKind() + " " + object.GetName()
		if name == "Namespace "+namespace || object.GetNamespace() == namespace && object.GetKind() != "Event" {
			states[name] = objectState{object.GetUID(), object.GetDeletionTimestamp() != nil}
		}
	}
	return states
}

// deleteShop begins the deletion, and returns the revision before the one that made the Namespace terminating.
func (c *shopCluster) deleteShop(t *testing.T) int {
	namespace := &corev1.Namespace{}
	must(t, c.Get(t.Context(), client.ObjectKey{Name: shop}, namespace))
	watcher, err := c.Watch(t.Context(), &corev1.NamespaceList{}, client.MatchingFields{"metadata.name": shop},
		&client.ListOptions{Raw: &metav1.ListOptions{ResourceVersion: namespace.ResourceVersion}})
	must(t, err)
	defer watcher.Stop()
	must(t, c.Delete(t.Context(), namespace))
	event := <-watcher.ResultChan()
	namespace, isNamespace := event.Object.(*corev1.Namespace)
	if !isNamespace || namespace.DeletionTimestamp == nil {
		t.Fatalf("the watch did not report the deletion: %v", event)
	}
	revision, err := strconv.Atoi(namespace.ResourceVersion)
	must(t, err)
	return revision - 1
}

// finalizeWidgets stands in for the controller of the custom resource. It removes the finalizer of each terminating one.
func (c *shopCluster) finalizeWidgets(t *testing.T) {
	widgets := &unstructured.UnstructuredList{}
	widgets.SetGroupVersionKind(widgetKind.GroupVersion().WithKind("WidgetList"))
	must(t, c.List(t.Context(), widgets))
	for _, widget := range widgets.Items {
		if widget.GetDeletionTimestamp() != nil {
			patch := client.RawPatch(types.MergePatchType, []byte(`{"metadata": {"finalizers": null}}`))
			must(t, client.IgnoreNotFound(c.Patch(t.Context(), &widget, patch)))
		}
	}
}

// changeNeighbour makes a write that the undo must keep, and returns its revision.
func (c *shopCluster) changeNeighbour(t *testing.T) string {
	changed := &corev1.ConfigMap{
		ObjectMeta: metav1.ObjectMeta{Namespace: neighbour, Name: "web"}, Data: map[string]string{"color": "green"},
	}
	must(t, c.Update(t.Context(), changed))
	return changed.ResourceVersion
}

// undoAndCheck follows "Get a Kubernetes namespace back" in docs/guides/backup-restore.md. The command must find point
// by itself, and the controllers must leave all objects in place. source has the flags that name the source.
func (c *shopCluster) undoAndCheck(t *testing.T, point int, source ...string) {
	eventually(t, "releasing the volume", func() error {
		volume := &corev1.PersistentVolume{}
		must(t, c.Get(t.Context(), client.ObjectKey{Name: shop}, volume))
		if volume.Status.Phase != corev1.VolumeReleased {
			return fmt.Errorf("the volume is %s", volume.Status.Phase)
		}
		return nil
	})
	c.stopControllerManager()
	undo := c.command(append([]string{"undo", "--kubernetes-namespace", shop, "--yes"}, source...)...)
	output, err := undo.CombinedOutput()
	t.Logf("%s\n%s", undo, output)
	must(t, err)
	for _, pattern := range []string{fmt.Sprintf(`--to-revision %d\b`, point), "kube-controller-manager"} {
		if !regexp.MustCompile(pattern).Match(output) {
			t.Errorf("the output does not match %s", pattern)
		}
	}
	c.startControllerManager(t)
	eventually(t, "binding the claim again", func() error { return c.isBound(t, shop) })

	for end := time.Now().Add(observationTime); time.Now().Before(end); time.Sleep(time.Second) {
		c.finalizeWidgets(t)
	}
	for namespace, color := range map[string]string{shop: "blue", neighbour: "green"} {
		if got, want := c.inventory(t, namespace), c.original[namespace]; !maps.Equal(got, want) {
			t.Errorf("the objects of %s have changed from %v to %v", namespace, want, got)
		}
		must(t, c.isBound(t, namespace))
		settings := &corev1.ConfigMap{}
		must(t, c.Get(t.Context(), client.ObjectKey{Namespace: namespace, Name: "web"}, settings))
		if got := settings.Data["color"]; got != color {
			t.Errorf("the color in %s is %q instead of %q", namespace, got, color)
		}
		// kube-apiserver admits no new object to a namespace that it takes to be terminating.
		must(t, c.Create(t.Context(), &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: "new"}}))
	}
}

// isBound returns an error unless the claim and the volume of namespace are bound to each other.
func (c *shopCluster) isBound(t *testing.T, namespace string) error {
	claim, volume := &corev1.PersistentVolumeClaim{}, &corev1.PersistentVolume{}
	must(t, c.Get(t.Context(), client.ObjectKey{Namespace: namespace, Name: "web"}, claim))
	must(t, c.Get(t.Context(), client.ObjectKey{Name: namespace}, volume))
	if claim.Status.Phase != corev1.ClaimBound || volume.Status.Phase != corev1.VolumeBound {
		return fmt.Errorf("the claim in %s is %s, and its volume is %s", namespace, claim.Status.Phase, volume.Status.Phase)
	}
	if claim.Spec.VolumeName != volume.Name || volume.Spec.ClaimRef.UID != claim.UID {
		return fmt.Errorf("the claim %s is bound to %s, and the volume to %v",
			claim.UID, claim.Spec.VolumeName, volume.Spec.ClaimRef)
	}
	return nil
}

// isGone returns an error if object exists.
func (c *shopCluster) isGone(t *testing.T, object client.Object) error {
	err := c.Get(t.Context(), client.ObjectKeyFromObject(object), object)
	if apierrors.IsNotFound(err) {
		return nil
	}
	must(t, err)
	return errors.New(object.GetName() + " still exists")
}

// waitForBackup waits until the backup has a change of the given kind to the Namespace shop.
func (c *shopCluster) waitForBackup(t *testing.T, backup, change string) {
	eventually(t, "reading the backup", func() error {
		output, err := c.command("history", "/registry/namespaces/"+shop, "--from", backup).CombinedOutput()
		if err != nil || !strings.Contains(string(output), "  "+change) {
			return fmt.Errorf("there is no %s (%v): %s", change, err, output)
		}
		return nil
	})
}

// command returns a subcommand of the server under test, with the identity of kube-apiserver.
func (c *shopCluster) command(args ...string) *exec.Cmd {
	command := exec.Command(filepath.Join(os.Getenv("KUBEBUILDER_ASSETS"), "etcd"), args...)
	command.Env = append(os.Environ(), c.connection...)
	return command
}

// compact discards the history before revision, as kube-apiserver does after some minutes.
func (c *shopCluster) compact(t *testing.T, revision string) {
	body := strings.NewReader(`{"revision": ` + revision + `}`)
	request, err := http.NewRequest(http.MethodPost, c.gateway.JoinPath("v3/kv/compaction").String(), body)
	must(t, err)
	if os.Getenv("SUITE_AUTH") != "" {
		_, answer := post(t, c.gateway, "auth/authenticate", `{"name": "root", "password": "`+rootPassword+`"}`)
		var login struct{ Token string }
		must(t, json.Unmarshal([]byte(answer), &login))
		request.Header.Set("Authorization", login.Token)
	}
	response, err := http.DefaultClient.Do(request)
	must(t, err)
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		t.Fatalf("the compaction failed with status %d", response.StatusCode)
	}
}

// startProcess runs command until the test ends or stop is called. If the test fails, the output is logged.
func startProcess(t *testing.T, command *exec.Cmd) (stop func()) {
	var output strings.Builder
	command.Stdout, command.Stderr = &output, &output
	must(t, command.Start())
	stop = sync.OnceFunc(func() {
		// Both calls fail only in ways that mean that the process has ended.
		_ = command.Process.Kill()
		_ = command.Wait()
	})
	t.Cleanup(func() {
		stop()
		if t.Failed() {
			t.Logf("output of %s:\n%s", command, &output)
		}
	})
	return stop
}
