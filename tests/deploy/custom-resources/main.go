// This program checks the resources of cert-manager and of the Prometheus Operator, whose schemas a plain API
// server does not know. It reads rendered manifests from standard input and decodes each such resource strictly
// into the Go type from which its project generates the schema. Unknown fields and wrong types are errors.
package main

import (
	"fmt"
	"io"
	"log"
	"os"
	"strings"

	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
)

func main() {
	scheme := runtime.NewScheme()
	builder := runtime.NewSchemeBuilder(certmanager.AddToScheme, monitoring.AddToScheme)
	if err := builder.AddToScheme(scheme); err != nil {
		log.Fatal(err)
	}
	decoder := serializer.NewCodecFactory(scheme, serializer.EnableStrict).UniversalDeserializer()
	input, err := io.ReadAll(os.Stdin)
	if err != nil {
		log.Fatal(err)
	}
	for _, manifest := range strings.Split(string(input), "\n---\n") {
		_, kind, err := decoder.Decode([]byte(manifest), nil, nil)
		if err != nil {
			log.Fatalf("%v in:\n%s", err, manifest)
		}
		fmt.Println(kind.Kind, "is valid")
	}
}
