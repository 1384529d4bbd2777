package helm

import (
	"slices"
	"strings"
	"testing"

	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/pod-security-admission/api"
	"k8s.io/pod-security-admission/policy"
)

const withManifest = `
networkPolicy: {admin: []}
manifest:
  secrets: [passwords]
  content: |
    # {{ is not a template }}
    users: [{name: audit, roles: [monitor], password: {file: secrets/audit}}]
`

func TestAHookAppliesTheManifest(t *testing.T) {
	o := render(t, withManifest)
	equal(t, "the file", get[*corev1.ConfigMap](t, o, "posthouse-manifest").Data["manifest.yaml"],
		"# {{ is not a template }}\nusers: [{name: audit, roles: [monitor], password: {file: secrets/audit}}]\n")
	job := get[*batchv1.Job](t, o, "posthouse-apply")
	equal(t, "hooks", job.Annotations["helm.sh/hook"], "post-install,post-upgrade")

	pod := job.Spec.Template
	const login = " --api https://posthouse-admin.messaging.svc:8672 --tls-ca /run/posthouse/tls/ca.crt" +
		" --user admin --password-file /run/posthouse/admin/password"
	equal(t, "the first command", strings.Join(pod.Spec.InitContainers[0].Args, " "), "cluster status --wait 10m"+login)
	equal(t, "the second command", strings.Join(pod.Spec.Containers[0].Args, " "), "apply --filename /run/posthouse/manifest.yaml"+login)
	equal(t, "variables", pod.Spec.Containers[0].EnvFrom[0].SecretRef.Name, "passwords")
	for _, mount := range pod.Spec.Containers[0].VolumeMounts {
		if !slices.ContainsFunc(pod.Spec.Volumes, func(v corev1.Volume) bool { return v.Name == mount.Name }) {
			t.Errorf("the pod has no volume for %s", mount.MountPath)
		}
	}
	tls := get[*corev1.Secret](t, o, "posthouse-tls")
	verifyCertificate(t, tls, tls.Data["ca.crt"], "posthouse-admin.messaging.svc")

	evaluator := must(policy.NewEvaluator(policy.DefaultChecks(), nil))(t)
	restricted := api.LevelVersion{Level: api.LevelRestricted, Version: api.LatestVersion()}
	if r := policy.AggregateCheckResults(evaluator.EvaluatePod(restricted, &pod.ObjectMeta, &pod.Spec)); !r.Allowed {
		t.Errorf("the pod is not restricted: %s", r.ForbiddenDetail())
	}
	if selects(t, statefulSet(t, o).Spec.Selector, pod.Labels) {
		t.Errorf("the Job's pod has the labels of a node: %v", pod.Labels)
	}
	admitsJob := func(rule networkingv1.NetworkPolicyIngressRule) bool {
		return rule.Ports[0].Port.IntValue() == 8672 && selects(t, rule.From[0].PodSelector, pod.Labels)
	}
	if !slices.ContainsFunc(get[*networkingv1.NetworkPolicy](t, o, "posthouse").Spec.Ingress, admitsJob) {
		t.Error("the NetworkPolicy keeps the Job from the admin API")
	}
}

func TestTheHookPrunesAndDropsOnlyOnRequest(t *testing.T) {
	for values, want := range map[string]string{"prune": "--prune --api", "allowLosses": "--yes --api"} {
		job := get[*batchv1.Job](t, render(t, withManifest+"  "+values+": true"), "posthouse-apply")
		if args := strings.Join(job.Spec.Template.Spec.Containers[0].Args, " "); !strings.Contains(args, "manifest.yaml "+want) {
			t.Errorf("with %s, the arguments are %s", values, args)
		}
	}
}

func TestChangingTheManifestRestartsNoNode(t *testing.T) {
	equal(t, "the nodes' pod", statefulSet(t, render(t, withManifest)).Spec.Template, statefulSet(t, render(t, ``)).Spec.Template)
}

func TestNoHookRunsWithoutAManifestOrDuringMaintenance(t *testing.T) {
	for _, values := range []string{`preflight: false`, withManifest + "maintenance: {pod: posthouse-0}"} {
		equal(t, "Jobs with "+values, len(all[*batchv1.Job](render(t, values))), 0)
	}
}
