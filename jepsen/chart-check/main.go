// Checks and renders a Helm chart as `helm lint` and `helm template` do, with Helm's own packages.
// Each object is decoded into the Go type of its API, and unknown fields are errors.
//
// Standard input has a `request`, and standard output gets the rendered objects. The only argument is
// the directory of the chart.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/lint"
	"helm.sh/helm/v4/pkg/chart/v2/lint/support"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilyaml "k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/pod-security-admission/api"
	"k8s.io/pod-security-admission/policy"
	"sigs.k8s.io/yaml"
)

const namespace = "default"

type request struct {
	// The values that replace those of the chart.
	Values map[string]any `json:"values"`
	// The objects in the cluster, which the chart can look up.
	Existing []map[string]any `json:"existing"`
	// More manifests to check, for example from the documentation.
	Manifests string `json:"manifests"`
}

func main() {
	objects, err := run(os.Args[1], os.Stdin)
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(objects)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(dir string, input io.Reader) ([]map[string]any, error) {
	var given request
	if err := json.NewDecoder(input).Decode(&given); err != nil {
		return nil, err
	}
	for _, message := range lint.RunAll(dir, given.Values, namespace).Messages {
		if message.Severity > support.InfoSev {
			return nil, message
		}
	}
	chart, err := loader.LoadDir(dir)
	if err != nil {
		return nil, err
	}
	upgrade := len(given.Existing) > 0
	options := common.ReleaseOptions{
		Name: "raft-kv", Namespace: namespace, Revision: 1, IsInstall: !upgrade, IsUpgrade: upgrade,
	}
	values, err := util.ToRenderValues(chart, given.Values, options, common.DefaultCapabilities)
	if err != nil {
		return nil, err
	}
	files, err := engine.RenderWithClientProvider(chart, values, cluster(given.Existing))
	if err != nil {
		return nil, err
	}
	files["manifests"] = given.Manifests
	var objects []map[string]any
	for name, text := range files {
		if strings.HasSuffix(name, ".txt") {
			continue
		}
		decoded, err := decode(text)
		if err != nil {
			return nil, fmt.Errorf("%s: %w\n%s", name, err, text)
		}
		objects = slices.Concat(objects, decoded)
	}
	return objects, nil
}

// Decodes the YAML documents in a text.
func decode(text string) ([]map[string]any, error) {
	codecs := serializer.NewCodecFactory(scheme.Scheme, serializer.EnableStrict)
	if err := monitoring.AddToScheme(scheme.Scheme); err != nil {
		return nil, err
	}
	reader := utilyaml.NewYAMLReader(bufio.NewReader(strings.NewReader(text)))
	var objects []map[string]any
	for {
		document, err := reader.Read()
		if errors.Is(err, io.EOF) {
			return objects, nil
		}
		if err != nil {
			return nil, err
		}
		var object map[string]any
		if err := yaml.UnmarshalStrict(document, &object); err != nil {
			return nil, err
		}
		if len(object) == 0 {
			continue
		}
		decoded, _, err := codecs.UniversalDeserializer().Decode(document, nil, nil)
		if err != nil {
			return nil, err
		}
		if err := checkSecurity(decoded); err != nil {
			return nil, err
		}
		objects = append(objects, object)
	}
}

// Checks that a pod may run in namespaces with the strictest Pod Security Standard.
func checkSecurity(object runtime.Object) error {
	var pod corev1.PodTemplateSpec
	switch object := object.(type) {
	case *appsv1.StatefulSet:
		pod = object.Spec.Template
	case *appsv1.Deployment:
		pod = object.Spec.Template
	case *batchv1.Job:
		pod = object.Spec.Template
	case *corev1.Pod:
		pod.ObjectMeta, pod.Spec = object.ObjectMeta, object.Spec
	default:
		return nil
	}
	evaluator, err := policy.NewEvaluator(policy.DefaultChecks(), nil)
	if err != nil {
		return err
	}
	level := api.LevelVersion{Level: api.LevelRestricted, Version: api.LatestVersion()}
	result := policy.AggregateCheckResults(evaluator.EvaluatePod(level, &pod.ObjectMeta, &pod.Spec))
	if !result.Allowed {
		return fmt.Errorf("the Pod Security Standard %q forbids this pod: %s", level.Level, result.ForbiddenDetail())
	}
	return nil
}

// The objects that `lookup` finds.
type cluster []map[string]any

func (c cluster) GetClientFor(apiVersion, kind string) (dynamic.NamespaceableResourceInterface, bool, error) {
	return resource{objects: c, apiVersion: apiVersion, kind: kind}, true, nil
}

// The objects of one kind. Only `Get` is implemented.
type resource struct {
	dynamic.NamespaceableResourceInterface
	objects          cluster
	apiVersion, kind string
}

func (r resource) Namespace(string) dynamic.ResourceInterface { return r }

func (r resource) Get(
	_ context.Context, name string, _ metav1.GetOptions, _ ...string,
) (*unstructured.Unstructured, error) {
	for _, object := range r.objects {
		found := unstructured.Unstructured{Object: object}
		if found.GetAPIVersion() == r.apiVersion && found.GetKind() == r.kind && found.GetName() == name {
			return &found, nil
		}
	}
	return nil, apierrors.NewNotFound(schema.GroupResource{Resource: r.kind}, name)
}
