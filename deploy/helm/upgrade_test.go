package helm

import (
	"slices"
	"strings"
	"testing"

	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
)

func TestPreflightGetsTheNewValues(t *testing.T) {
	o := render(t, `{replicas: 5, config: {log: {level: debug}}}`)
	job := get[*batchv1.Job](t, o, "posthouse-preflight")
	equal(t, "hooks", job.Annotations["helm.sh/hook"], "pre-upgrade,pre-rollback")
	pod := job.Spec.Template
	equal(t, "configuration", pod.Annotations["posthouse/config"], configFile(t, o))
	equal(t, "the nodes' selector matches the pod", selects(t, statefulSet(t, o).Spec.Selector, pod.Labels), false)
	env := pod.Spec.Containers[0].Env
	nodes := slices.IndexFunc(env, func(e corev1.EnvVar) bool { return e.Name == "POSTHOUSE_CLUSTER_NODES" })
	equal(t, "nodes", strings.Count(env[nodes].Value, "name="), 5)
}

func TestPreflightSeesAChangeOnlyIfPodsMayRestart(t *testing.T) {
	unchanged := "--to=" + get[*corev1.ConfigMap](t, render(t, ``), "posthouse").Data["checksum"]
	for values, want := range map[string]bool{
		`replicas: 5`:                   false,
		withBackup:                      false,
		`image: {tag: next}`:            true,
		`config: {log: {level: debug}}`: true,
		`updateStrategy: OnDelete`:      true,
	} {
		args := get[*batchv1.Job](t, render(t, values), "posthouse-preflight").Spec.Template.Spec.Containers[0].Args
		equal(t, "a change with "+values, !slices.Contains(args, unchanged), want)
	}
}

func TestTheNumberOfPodsIsRecordedForPreflight(t *testing.T) {
	for values, want := range map[string]string{`replicas: 5`: "5", `maintenance: {pod: posthouse-0}`: "0"} {
		equal(t, "replicas with "+values, get[*corev1.ConfigMap](t, render(t, values), "posthouse").Data["replicas"], want)
	}
}

func TestALargerVolumeNeedsANewStatefulSet(t *testing.T) {
	const larger = `persistence: {size: 40Gi}`
	installed := render(t, ``)
	_, err := tryRender(t, "posthouse", larger, installed)
	wantError(t, err, "kubectl -n messaging delete statefulset posthouse --cascade=orphan")
	render(t, larger, get[*corev1.ConfigMap](t, installed, "posthouse"))
}

func TestRenderingWithoutKubernetesIsRefusedOrRepeatable(t *testing.T) {
	template := func(values string) (map[string]string, error) {
		chart := must(loader.Load(chartDir))(t)
		options := common.ReleaseOptions{Name: "posthouse", Namespace: namespace, IsInstall: true}
		top := must(util.ToRenderValues(chart, must(common.ReadValues([]byte(values)))(t), options, common.DefaultCapabilities))(t)
		return engine.Render(chart, top)
	}
	for _, values := range []string{``, withAdminSecret, withCertManager} {
		_, err := template(values)
		wantError(t, err, "set admin.existingSecret")
	}
	const ownSecrets = withAdminSecret + "\n" + withCertManager
	equal(t, "the second rendering", must(template(ownSecrets))(t), must(template(ownSecrets))(t))
}
