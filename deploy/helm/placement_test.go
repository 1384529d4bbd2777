package helm

import (
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
)

const withZones = `
cluster: {replicas: 3, shards: 12}
zones: [eu-1a, eu-1b, "3"]
`

func wantError(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got the error %v, want one that contains %q", err, want)
	}
}

func TestPodsAreSpreadOverTheZonesAndLearnTheirOwn(t *testing.T) {
	o := render(t, withZones+"maintenance: {pod: posthouse-0}")
	pod := statefulSet(t, o).Spec.Template
	spread := pod.Spec.TopologySpreadConstraints[0]
	equal(t, "topology key", spread.TopologyKey, corev1.LabelTopologyZone)
	equal(t, "skew", spread.MaxSkew, 1)
	equal(t, "whenUnsatisfiable", spread.WhenUnsatisfiable, corev1.DoNotSchedule)
	equal(t, "nodeTaintsPolicy", *spread.NodeTaintsPolicy, corev1.NodeInclusionPolicyHonor)
	equal(t, "the constraint selects the pods", selects(t, spread.LabelSelector, pod.Labels), true)

	offline := get[*corev1.Pod](t, o, "posthouse-0-offline").Spec
	equal(t, "constraints of the offline pod", len(offline.TopologySpreadConstraints), 0)
	equal(t, "anti-affinity of the offline pod", offline.Affinity.PodAntiAffinity, nil)
	for _, spec := range []corev1.PodSpec{pod.Spec, offline} {
		terms := spec.Affinity.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution.NodeSelectorTerms
		equal(t, "allowed nodes", terms[0].MatchExpressions, []corev1.NodeSelectorRequirement{
			{Key: corev1.LabelTopologyZone, Operator: corev1.NodeSelectorOpIn, Values: []string{"eu-1a", "eu-1b", "3"}},
		})
		zone := spec.Containers[0].Env[2]
		equal(t, "variable", zone.Name, "POSTHOUSE_ZONE")
		equal(t, "its source", zone.ValueFrom.FieldRef.FieldPath, "metadata.labels['"+corev1.LabelTopologyZone+"']")
	}
}

func TestOnlyZonesNeedARecentKubernetes(t *testing.T) {
	must(tryRenderOn(t, "v1.25.0", "posthouse", `{replicas: 6, cluster: {replicas: 3}}`, nil))(t)
	_, err := tryRenderOn(t, "v1.34.9", "posthouse", withZones, nil)
	wantError(t, err, "use 1.35 or later")
}

// A cluster that turns on cluster.replicas and grows restarts no pod, and never allows two evictions at once.
func TestGrowingKeepsThePodsAndTheDisruptionBudget(t *testing.T) {
	installed := render(t, strings.Replace(withZones, "replicas: 3", "replicas: 0", 1))
	for n := 3; n <= 7; n++ {
		o := render(t, fmt.Sprint(withZones, "replicas: ", n), installed...)
		equal(t, "pods", int(*statefulSet(t, o).Spec.Replicas), n)
		equal(t, "pod template", statefulSet(t, o).Spec.Template, statefulSet(t, installed).Spec.Template)
		equal(t, "maxUnavailable", get[*policyv1.PodDisruptionBudget](t, o, "posthouse").Spec.MaxUnavailable.String(), "1")
		equal(t, "replicas of a shard", get[*corev1.ConfigMap](t, o, "posthouse").Data["POSTHOUSE_CLUSTER_REPLICAS"], "3")
		equal(t, "the file has the shards", strings.Contains(configFile(t, o), "\n  shards: 12\n"), true)
	}
}

func TestUpgradeCannotChangeTheShards(t *testing.T) {
	installed := render(t, `cluster: {shards: 12}`)
	_, err := tryRender(t, "posthouse", ``, installed)
	wantError(t, err, "set it to 12")

	restoring := render(t, `maintenance: {pod: posthouse-0}`, installed...)
	render(t, ``, restoring...)
}
