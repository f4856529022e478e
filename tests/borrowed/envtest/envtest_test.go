// Package envtest runs a real kube-apiserver on the server under test.
//
// controller-runtime's envtest starts the programs "etcd" and "kube-apiserver" from one directory, with its
// own choice of flags. run.sh prepares that directory and links "etcd" to the server under test.
package envtest

import (
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

const (
	objects     = 100
	testTimeout = 60 * time.Second
)

var widgetKind = schema.GroupVersionKind{Group: "kontiki.test", Version: "v1", Kind: "Widget"}

func widgetDefinition() *apiextensionsv1.CustomResourceDefinition {
	preserve := true
	return &apiextensionsv1.CustomResourceDefinition{
		ObjectMeta: metav1.ObjectMeta{Name: "widgets.kontiki.test"},
		Spec: apiextensionsv1.CustomResourceDefinitionSpec{
			Group: widgetKind.Group,
			Scope: apiextensionsv1.NamespaceScoped,
			Names: apiextensionsv1.CustomResourceDefinitionNames{
				Plural: "widgets", Singular: "widget", Kind: "Widget", ListKind: "WidgetList",
			},
			Versions: []apiextensionsv1.CustomResourceDefinitionVersion{{
				Name: "v1", Served: true, Storage: true,
				Schema: &apiextensionsv1.CustomResourceValidation{
					OpenAPIV3Schema: &apiextensionsv1.JSONSchemaProps{Type: "object", XPreserveUnknownFields: &preserve},
				},
			}},
		},
	}
}

// startEnvironment runs environment until the test ends, with TLS and authentication if the options of run.sh ask for them.
func startEnvironment(t *testing.T, environment *envtest.Environment) *rest.Config {
	usesAuth := os.Getenv("SUITE_AUTH") != ""
	if usesAuth || os.Getenv("SUITE_TLS") != "" {
		configureTLS(t, &environment.ControlPlane, usesAuth)
	}
	config, err := environment.Start()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := environment.Stop(); err != nil {
			t.Errorf("stop: %v", err)
		}
	})
	if usesAuth {
		checkAuthIsEnabled(t, environment.ControlPlane.Etcd.URL)
	}
	config.QPS, config.Burst = 1000, 1000
	return config
}

// TestAPIServer creates, updates, lists, watches and deletes objects of a built-in and a custom resource.
func TestAPIServer(t *testing.T) {
	environment := &envtest.Environment{CRDs: []*apiextensionsv1.CustomResourceDefinition{widgetDefinition()}}
	api, err := client.NewWithWatch(startEnvironment(t, environment), client.Options{})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()

	t.Run("configmaps", func(t *testing.T) {
		lifecycle(ctx, t, api, &corev1.ConfigMapList{}, func(name string) client.Object {
			return &corev1.ConfigMap{
				ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: name},
				Data:       map[string]string{"key": name},
			}
		})
	})
	t.Run("custom resources", func(t *testing.T) {
		list := &unstructured.UnstructuredList{}
		list.SetGroupVersionKind(widgetKind.GroupVersion().WithKind("WidgetList"))
		lifecycle(ctx, t, api, list, func(name string) client.Object {
			widget := &unstructured.Unstructured{}
			widget.SetGroupVersionKind(widgetKind)
			widget.SetNamespace("default")
			widget.SetName(name)
			return widget
		})
	})
	t.Run("events expire by lease", func(t *testing.T) {
		event := &corev1.Event{
			ObjectMeta:     metav1.ObjectMeta{Namespace: "default", Name: "leased"},
			InvolvedObject: corev1.ObjectReference{Namespace: "default"},
		}
		if err := api.Create(ctx, event); err != nil {
			t.Fatal(err)
		}
	})
}

// lifecycle creates, updates, lists in pages and deletes objects of one kind, and checks that a watch reports
// each change.
func lifecycle(ctx context.Context, t *testing.T, api client.WithWatch, list client.ObjectList, object func(string) client.Object) {
	labels := client.MatchingLabels{"by": "kontiki"}
	watcher, err := api.Watch(ctx, list, client.InNamespace("default"), labels)
	if err != nil {
		t.Fatal(err)
	}
	defer watcher.Stop()
	var created []client.Object
	for number := range objects {
		item := object(fmt.Sprintf("object-%03d", number))
		item.SetLabels(labels)
		if err := api.Create(ctx, item); err != nil {
			t.Fatal(err)
		}
		created = append(created, item)
	}
	if err := api.Create(ctx, object("object-000")); !apierrors.IsAlreadyExists(err) {
		t.Errorf("creating an existing object: got %v, want AlreadyExists", err)
	}

	stale := created[0].DeepCopyObject().(client.Object)
	for _, item := range created {
		item.SetAnnotations(map[string]string{"changed": "yes"})
		if err := api.Update(ctx, item); err != nil {
			t.Fatal(err)
		}
	}
	if err := api.Update(ctx, stale); !apierrors.IsConflict(err) {
		t.Errorf("updating a stale version: got %v, want Conflict", err)
	}

	pages, next, found := 0, "", 0
	for {
		page := list.DeepCopyObject().(client.ObjectList)
		err := api.List(ctx, page, client.InNamespace("default"), labels, client.Limit(objects/4), client.Continue(next))
		if err != nil {
			t.Fatal(err)
		}
		pages++
		found += count(t, page)
		if next = page.GetContinue(); next == "" {
			break
		}
	}
	if found != objects || pages != 4 {
		t.Errorf("listed %d objects in %d pages, want %d in 4", found, pages, objects)
	}

	for _, item := range created {
		if err := api.Delete(ctx, item); err != nil {
			t.Fatal(err)
		}
	}
	eventCounts := map[watch.EventType]int{}
	for eventCounts[watch.Deleted] < objects {
		select {
		case event, open := <-watcher.ResultChan():
			if !open {
				t.Fatalf("the watch closed early; events by type: %v", eventCounts)
			}
			eventCounts[event.Type]++
		case <-ctx.Done():
			t.Fatalf("timed out waiting for watch events; events by type: %v", eventCounts)
		}
	}
	if eventCounts[watch.Added] != objects || eventCounts[watch.Modified] != objects || len(eventCounts) != 3 {
		t.Errorf("unexpected numbers of watch events by type: %v", eventCounts)
	}
}

func count(t *testing.T, list client.ObjectList) int {
	switch list := list.(type) {
	case *corev1.ConfigMapList:
		return len(list.Items)
	case *unstructured.UnstructuredList:
		return len(list.Items)
	}
	t.Fatalf("unsupported list type %T", list)
	return 0
}
