// Package helm tests the Helm chart. It is a separate module, so that Helm and Kubernetes are no dependencies of Posthouse.
package helm

import (
	"bufio"
	"io"
	"path"
	"reflect"
	"strings"
	"testing"

	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/dynamic/fake"
	clientgo "k8s.io/client-go/kubernetes/scheme"
)

const (
	chartDir  = "posthouse"
	namespace = "messaging"
)

// scheme has the API types of Kubernetes, cert-manager and the Prometheus Operator.
var scheme = func() *runtime.Scheme {
	s := runtime.NewScheme()
	builder := runtime.NewSchemeBuilder(clientgo.AddToScheme, certmanager.AddToScheme, monitoring.AddToScheme)
	if err := builder.AddToScheme(s); err != nil {
		panic(err)
	}
	return s
}()

// objects is a rendered release, or the contents of a Kubernetes cluster.
type objects []runtime.Object

// GetClientFor implements engine.ClientProvider, so that the templates' lookup function finds the objects among o.
func (o objects) GetClientFor(apiVersion, kind string) (dynamic.NamespaceableResourceInterface, bool, error) {
	resource := schema.FromAPIVersionAndKind(apiVersion, kind).GroupVersion().WithResource(strings.ToLower(kind) + "s")
	return fake.NewSimpleDynamicClient(scheme, o...).Resource(resource), true, nil
}

// all returns the objects of type T.
func all[T metav1.Object](o objects) []T {
	var found []T
	for _, object := range o {
		if typed, ok := object.(T); ok {
			found = append(found, typed)
		}
	}
	return found
}

// get returns the object of type T with the given name.
func get[T metav1.Object](t *testing.T, o objects, name string) (found T) {
	t.Helper()
	for _, object := range all[T](o) {
		if object.GetName() == name {
			return object
		}
	}
	t.Fatalf("the release has no %T named %s", found, name)
	return found
}

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func equal[T any](t *testing.T, what string, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// render validates values, which are YAML, against the chart's schema, and renders the release "posthouse" into a
// cluster that holds the existing objects.
func render(t *testing.T, values string, existing ...runtime.Object) objects {
	t.Helper()
	return must(tryRender(t, "posthouse", values, existing))(t)
}

// tryRender returns Helm's errors. It fails the test if an object has an unknown or duplicate field, or a wrong type.
func tryRender(t *testing.T, release, values string, existing objects) (objects, error) {
	t.Helper()
	return tryRenderOn(t, "v1.35.0-eks-1", release, values, existing)
}

// tryRenderOn is tryRender for a version of Kubernetes.
func tryRenderOn(t *testing.T, version, release, values string, existing objects) (objects, error) {
	t.Helper()
	capabilities := common.DefaultCapabilities.Copy()
	capabilities.KubeVersion = *must(common.ParseKubeVersion(version))(t)
	chart := must(loader.Load(chartDir))(t)
	options := common.ReleaseOptions{Name: release, Namespace: namespace, IsInstall: existing == nil, IsUpgrade: existing != nil}
	top, err := util.ToRenderValues(chart, must(common.ReadValues([]byte(values)))(t), options, capabilities)
	if err != nil {
		return nil, err
	}
	files, err := engine.RenderWithClientProvider(chart, top, existing)
	if err != nil {
		return nil, err
	}
	decoder := serializer.NewCodecFactory(scheme, serializer.EnableStrict).UniversalDeserializer()
	var rendered objects
	for name, text := range files {
		if path.Ext(name) != ".yaml" || strings.TrimSpace(text) == "" {
			continue
		}
		for documents := yaml.NewYAMLReader(bufio.NewReader(strings.NewReader(text))); ; {
			document, err := documents.Read()
			if err == io.EOF {
				break
			}
			object, _, err := decoder.Decode(must(document, err)(t), nil, nil)
			if err != nil {
				t.Fatalf("%s: %v\n%s", name, err, document)
			}
			rendered = append(rendered, object)
		}
	}
	return rendered, nil
}
