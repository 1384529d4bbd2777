package helm

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"testing"

	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/v2/lint"
	"helm.sh/helm/v4/pkg/chart/v2/lint/support"
	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	policyv1 "k8s.io/api/policy/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/pod-security-admission/api"
	"k8s.io/pod-security-admission/policy"
)

const (
	withCertManager = `tls: {source: cert-manager}`
	withIssuer      = `tls: {source: cert-manager, certManager: {issuerRef: {kind: ClusterIssuer, name: internal}}}`
	withTLSSecret   = `tls: {source: secret, existingSecret: my-tls}`
	withAdminSecret = `admin: {existingSecret: my-admin, existingSecretKey: pass}`
	withExtraNames  = `tls: {extraDNSNames: [mq.example.com], extraIPAddresses: [192.0.2.1, "2001:db8::1"]}`
	withExtras      = `
fetchKubernetesKeys: true
extraEnv: [{name: GOMAXPROCS, value: "2"}]
extraVolumes: [{name: public, secret: {secretName: public-tls}}]
extraVolumeMounts: [{name: public, mountPath: /run/public}]`
	withMonitor = `
serviceMonitor: {enabled: true, labels: {release: prometheus}}
networkPolicy: {metrics: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]}`
)

// variants has the values for each option of the chart.
var variants = map[string]string{
	"defaults":          ``,
	"subchart":          `{enabled: true, global: {team: shop}}`,
	"one node":          `replicas: 1`,
	"five nodes":        `replicas: 5`,
	"zones":             withZones + "replicas: 6",
	"maintenance":       `maintenance: {pod: posthouse-1, newVolume: true}`,
	"cert-manager":      withCertManager,
	"own issuer":        withIssuer,
	"TLS Secret":        withTLSSecret,
	"admin Secret":      withAdminSecret,
	"extra names":       withExtraNames,
	"pod additions":     withExtras,
	"manifest":          withManifest,
	"backup":            withBackup,
	"ServiceMonitor":    withMonitor,
	"no NetworkPolicy":  `{networkPolicy: {enabled: false}, serviceMonitor: {enabled: true}}`,
	"load balancer":     `service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}`,
	"OpenShift":         `podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}`,
	"settings":          `config: {log: {level: debug}, limits: {max-subscriptions: 1000000}}`,
	"image and storage": `{image: {repository: example.com/ph, tag: "1.0", pullSecrets: [pull]}, persistence: {storageClass: ssd}}`,
	"scheduling": `{antiAffinity: preferred, nodeSelector: {disk: ssd}, tolerations: [{key: mq, operator: Exists}],
  priorityClassName: high, podLabels: {team: mq, app.kubernetes.io/name: other}, podAnnotations: {note: "1"}}`,
}

func statefulSet(t *testing.T, o objects) *appsv1.StatefulSet {
	t.Helper()
	return get[*appsv1.StatefulSet](t, o, "posthouse")
}

// configFile returns the posthouse.yaml in the nodes' pod template.
func configFile(t *testing.T, o objects) string {
	t.Helper()
	return statefulSet(t, o).Spec.Template.Annotations["posthouse/config"]
}

func selects(t *testing.T, selector *metav1.LabelSelector, set map[string]string) bool {
	t.Helper()
	s := must(metav1.LabelSelectorAsSelector(selector))(t)
	return !s.Empty() && s.Matches(labels.Set(set))
}

// Each variant passes `helm lint --strict`, decodes strictly, and meets the Pod Security Standard "restricted". Its
// selectors match its pods.
func TestEveryVariantRendersValidRestrictedManifests(t *testing.T) {
	evaluator := must(policy.NewEvaluator(policy.DefaultChecks(), nil))(t)
	for name, values := range variants {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, m := range lint.RunAll(chartDir, must(common.ReadValues([]byte(values)))(t), namespace).Messages {
				if m.Severity >= support.WarningSev {
					t.Errorf("lint: %v", m)
				}
			}
			o := render(t, values)
			sts := statefulSet(t, o)
			pod := sts.Spec.Template
			restricted := api.LevelVersion{Level: api.LevelRestricted, Version: api.LatestVersion()}
			if r := policy.AggregateCheckResults(evaluator.EvaluatePod(restricted, &pod.ObjectMeta, &pod.Spec)); !r.Allowed {
				t.Errorf("the pod is not restricted: %s", r.ForbiddenDetail())
			}
			selectors := []*metav1.LabelSelector{sts.Spec.Selector, get[*policyv1.PodDisruptionBudget](t, o, "posthouse").Spec.Selector}
			for _, s := range all[*corev1.Service](o) {
				selectors = append(selectors, &metav1.LabelSelector{MatchLabels: s.Spec.Selector})
				for _, p := range s.Spec.Ports {
					equal(t, "target of port "+p.Name, containerPort(t, pod.Spec.Containers[0], p.TargetPort.StrVal), p.Port)
				}
			}
			for _, p := range all[*networkingv1.NetworkPolicy](o) {
				selectors = append(selectors, &p.Spec.PodSelector)
			}
			for _, s := range selectors {
				if !selects(t, s, pod.Labels) {
					t.Errorf("%v does not select the pods, which have the labels %v", s, pod.Labels)
				}
			}
		})
	}
}

func containerPort(t *testing.T, c corev1.Container, name string) int32 {
	t.Helper()
	i := slices.IndexFunc(c.Ports, func(p corev1.ContainerPort) bool { return p.Name == name })
	if i < 0 {
		t.Fatalf("the container has no port named %q", name)
	}
	return c.Ports[i].ContainerPort
}

func TestInvalidValuesAreRefused(t *testing.T) {
	for values, want := range map[string]string{
		`replicas: 9`:                                     "/replicas",
		`replicas: 2`:                                     "/replicas",
		`maintenance: {pod: posthouse-3}`:                 "must be one of posthouse-0, posthouse-1, posthouse-2",
		`cluster: {replicas: 2}`:                          "/cluster/replicas",
		`cluster: {replicas: 5}`:                          "raise replicas",
		`cluster: {shards: 65}`:                           "/cluster/shards",
		`zones: [a, b]`:                                   "/zones",
		`zones: [a, b, b]`:                                "/zones",
		`zones: [a, b, c/d]`:                              "/zones/2",
		`config: {zone: a}`:                               "value zones instead",
		`config: {cluster: {shards: 12}}`:                 "value cluster.shards instead",
		`tls: {source: none}`:                             "/tls/source",
		`tls: {extraIPAddresses: [example.com]}`:          "/tls/extraIPAddresses/0",
		`tls: {certManager: {issuerRef: {kind: Issuer}}}`: "/tls/certManager/issuerRef",
		`tls: {source: secret}`:                           "tls.existingSecret must name",
		`tls: {existingSecret: my-tls}`:                   "set tls.source to secret",
		`admin: {password: secret}`:                       "/admin",
		`image: {tag: 1.0}`:                               "/image/tag",
		`persistence: {size: 20GB}`:                       "/persistence/size",
		`config: {data: /tmp}`:                            "config.data",
		`config: {amqp: {tls.listen: ":1"}}`:              "config.amqp.tls.listen",
		`extraEnv: [{name: A, value: 1}]`:                 "/extraEnv/0/value",
		`extraVolumeMounts: [{name: a}]`:                  "/extraVolumeMounts/0",
		`service: {externalTrafficPolicy: Local}`:         "set that to LoadBalancer",
		`backup: {schedule: "@daily", claim: a}`:          "backup.tokenSecret must name",
		`backup: {schedule: "@daily", tokenSecret: a}`:    "backup.claim must name",
		`backup: {keep: 0}`:                               "/backup/keep",
		`antiAffinity: none`:                              "/antiAffinity",
		`podSecurityContext: {runAsUser: 0}`:              "/podSecurityContext/runAsUser",
		`networkPolicy: {clients: [{pods: {}}]}`:          "/networkPolicy/clients/0",
		`serviceMonitor: {enabled: true}`:                 "networkPolicy.metrics is empty",
	} {
		if _, err := tryRender(t, "posthouse", values, nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got the error %v, want one that contains %q", values, err, want)
		}
	}
}

func TestLongestReleaseNameYieldsValidObjectNames(t *testing.T) {
	o := must(tryRender(t, "a."+strings.Repeat("b", 51), withCertManager+withBackup, nil))(t)
	for _, object := range all[metav1.Object](o) {
		equal(t, "problems of the name "+object.GetName(), validation.IsDNS1035Label(object.GetName()), nil)
	}
	equal(t, "length of the CronJob's name, which is the most allowed", len(all[*batchv1.CronJob](o)[0].Name), 52)
	// Kubernetes labels each pod with this name and a hash of ten characters.
	equal(t, "problems of the revision label", validation.IsValidLabelValue(all[*appsv1.StatefulSet](o)[0].Name+"-0123456789"), nil)
}

func TestStatefulSetHasSafeDefaults(t *testing.T) {
	o := render(t, ``)
	sts := statefulSet(t, o)
	pod, c := sts.Spec.Template, sts.Spec.Template.Spec.Containers[0]
	equal(t, "replicas", *sts.Spec.Replicas, 3)
	equal(t, "podManagementPolicy", sts.Spec.PodManagementPolicy, appsv1.ParallelPodManagement)
	equal(t, "size of the volume", sts.Spec.VolumeClaimTemplates[0].Spec.Resources.Requests.Storage().String(), "20Gi")
	equal(t, "startup probe", c.StartupProbe.HTTPGet.Path, "/healthz")
	equal(t, "liveness probe", c.LivenessProbe.HTTPGet.Path, "/healthz")
	equal(t, "readiness probe", c.ReadinessProbe.HTTPGet.Path, "/readyz")
	equal(t, "readOnlyRootFilesystem", *c.SecurityContext.ReadOnlyRootFilesystem, true)
	equal(t, "automountServiceAccountToken", *pod.Spec.AutomountServiceAccountToken, false)
	equal(t, "maxUnavailable", get[*policyv1.PodDisruptionBudget](t, o, "posthouse").Spec.MaxUnavailable.String(), "1")

	headless := get[*corev1.Service](t, o, sts.Spec.ServiceName)
	equal(t, "clusterIP", headless.Spec.ClusterIP, corev1.ClusterIPNone)
	equal(t, "publishNotReadyAddresses", headless.Spec.PublishNotReadyAddresses, true)

	term := pod.Spec.Affinity.PodAntiAffinity.RequiredDuringSchedulingIgnoredDuringExecution[0]
	equal(t, "anti-affinity", term.TopologyKey, corev1.LabelHostname)
	equal(t, "anti-affinity selects the pods", selects(t, term.LabelSelector, pod.Labels), true)
	soft := statefulSet(t, render(t, `antiAffinity: preferred`)).Spec.Template.Spec.Affinity.PodAntiAffinity
	equal(t, "required terms", len(soft.RequiredDuringSchedulingIgnoredDuringExecution), 0)
	equal(t, "preferred term", soft.PreferredDuringSchedulingIgnoredDuringExecution[1].PodAffinityTerm, term)
}

// Changing replicas changes the seeds and the certificate, but restarts no pod.
func TestChangingReplicasRestartsNoPod(t *testing.T) {
	three := render(t, ``)
	for _, n := range []int{1, 5} {
		o := render(t, fmt.Sprint("replicas: ", n), three...)
		equal(t, "replicas", int(*statefulSet(t, o).Spec.Replicas), n)
		equal(t, "pod template", statefulSet(t, o).Spec.Template, statefulSet(t, three).Spec.Template)
		equal(t, "seeds", strings.Count(get[*corev1.ConfigMap](t, o, "posthouse").Data["POSTHOUSE_CLUSTER_NODES"], ":7100"), n)
		ca := get[*corev1.Secret](t, three, "posthouse-tls").Data["ca.crt"]
		verifyCertificate(t, get[*corev1.Secret](t, o, "posthouse-tls"), ca, fmt.Sprint("posthouse-", n-1))
	}
}

func TestMaintenanceReplacesTheNodesWithAnOfflinePod(t *testing.T) {
	equal(t, "pods by default", len(all[*corev1.Pod](render(t, ``))), 0)
	equal(t, "claims without newVolume", len(all[*corev1.PersistentVolumeClaim](render(t, `maintenance: {pod: posthouse-1}`))), 0)

	o := render(t, `maintenance: {pod: posthouse-1, newVolume: true}`)
	sts, pod := statefulSet(t, o), get[*corev1.Pod](t, o, "posthouse-1-offline")
	equal(t, "replicas", *sts.Spec.Replicas, 0)
	equal(t, "the nodes' selector matches the pod", selects(t, sts.Spec.Selector, pod.Labels), false)
	equal(t, "node", pod.Spec.Containers[0].Env[1], corev1.EnvVar{Name: "POSTHOUSE_NODE", Value: "posthouse-1"})
	equal(t, "security context", pod.Spec.SecurityContext, sts.Spec.Template.Spec.SecurityContext)
	claim := get[*corev1.PersistentVolumeClaim](t, o, "data-posthouse-1")
	equal(t, "mounted claim", pod.Spec.Volumes[len(pod.Spec.Volumes)-1].PersistentVolumeClaim.ClaimName, claim.Name)
	equal(t, "claim", claim.Spec, sts.Spec.VolumeClaimTemplates[0].Spec)
	equal(t, "resource policy", claim.Annotations["helm.sh/resource-policy"], "keep")
}

func TestLoadBalancerExposesOnlyAMQP(t *testing.T) {
	var exposed []int32
	for _, s := range all[*corev1.Service](render(t, `service: {type: LoadBalancer, externalTrafficPolicy: Local}`)) {
		for _, p := range s.Spec.Ports {
			if s.Spec.Type == corev1.ServiceTypeLoadBalancer {
				exposed = append(exposed, p.Port)
				equal(t, "traffic policy", s.Spec.ExternalTrafficPolicy, corev1.ServiceExternalTrafficPolicyLocal)
			}
		}
	}
	equal(t, "exposed ports", exposed, []int32{5671})
}

func TestSettingsReachTheConfigFileAndRestartThePods(t *testing.T) {
	o := render(t, `config: {amqp: {drain: 9s, tls: {cert: /my.crt}}, limits: {max-subscriptions: 1000000}}`)
	file := configFile(t, o)
	for _, want := range []string{"cert: /my.crt", "drain: 9s", "listen: 0.0.0.0:5671", "max-subscriptions: 1000000"} {
		if !strings.Contains(file, want+"\n") {
			t.Errorf("posthouse.yaml lacks %q:\n%s", want, file)
		}
	}
}

func TestExtraVariablesAndVolumesReachThePod(t *testing.T) {
	o := render(t, withExtras)
	c := statefulSet(t, o).Spec.Template.Spec.Containers[0]
	equal(t, "last variable", c.Env[len(c.Env)-1], corev1.EnvVar{Name: "GOMAXPROCS", Value: "2"})
	equal(t, "last mount", c.VolumeMounts[len(c.VolumeMounts)-1], corev1.VolumeMount{Name: "public", MountPath: "/run/public"})
	equal(t, "mounted Secrets", mountedSecrets(t, o), []string{"posthouse-tls", "posthouse-admin/password", "public-tls"})
}

func TestNetworkPolicyAdmitsOnlyTheListedPeers(t *testing.T) {
	const nodes = "pods app.kubernetes.io/instance=posthouse,app.kubernetes.io/name=posthouse"
	const jobs = nodes + "-job"
	for values, want := range map[string]map[int]string{
		``: {5671: "pods <none>", 8672: jobs + "pods <none>", 7100: nodes, 7101: nodes, 9672: jobs},
		withMonitor: {
			5671: "pods <none>", 8672: jobs + "pods <none>", 7100: nodes, 7101: nodes, 9672: jobs + "kubernetes.io/metadata.name=monitoring",
		},
		`networkPolicy: {clients: [], admin: [], routers: [{podSelector: {matchLabels: {app: edge}}}]}`: {
			7100: nodes, 7101: nodes + "pods app=edge", 8672: jobs, 9672: jobs,
		},
	} {
		got := map[int]string{}
		for _, rule := range get[*networkingv1.NetworkPolicy](t, render(t, values), "posthouse").Spec.Ingress {
			if len(rule.From) == 0 || len(rule.Ports) == 0 {
				t.Errorf("%s: the rule %v admits every source or every port", values, rule)
			}
			for _, port := range rule.Ports {
				for _, peer := range rule.From {
					if peer.PodSelector != nil {
						got[port.Port.IntValue()] += "pods " + metav1.FormatLabelSelector(peer.PodSelector)
					} else {
						got[port.Port.IntValue()] += metav1.FormatLabelSelector(peer.NamespaceSelector)
					}
				}
			}
		}
		equal(t, "peers by port with "+values, got, want)
	}
	equal(t, "policies when disabled", len(all[*networkingv1.NetworkPolicy](render(t, `networkPolicy: {enabled: false}`))), 0)
}

// Prometheus scrapes each pod once, through the headless Service, which includes pods that are not ready.
func TestServiceMonitorScrapesEachPodOnce(t *testing.T) {
	equal(t, "monitors by default", len(all[*monitoring.ServiceMonitor](render(t, ``))), 0)
	o := render(t, withMonitor)
	m := get[*monitoring.ServiceMonitor](t, o, "posthouse")
	equal(t, "label", m.Labels["release"], "prometheus")
	job := m.Spec.Endpoints[0].RelabelConfigs[0]
	equal(t, "relabeling", job.TargetLabel+"="+*job.Replacement, "job=posthouse/messaging/posthouse")
	var scraped []string
	for _, s := range all[*corev1.Service](o) {
		for _, p := range s.Spec.Ports {
			if selects(t, &m.Spec.Selector, s.Labels) && p.Name == m.Spec.Endpoints[0].Port {
				scraped = append(scraped, fmt.Sprintf("%s:%d", s.Name, p.Port))
			}
		}
	}
	equal(t, "scraped ports", scraped, []string{"posthouse-headless:9672"})
}

// The metrics port has no login, so it serves names only to a Prometheus that the NetworkPolicy singles out, or on request.
func TestG13MetricsHaveNamesOnlyOnRequest(t *testing.T) {
	const unprotected = "networkPolicy: {enabled: false}\nserviceMonitor: {enabled: true}\n"
	for values, want := range map[string]bool{
		``:          false,
		withMonitor: true,
		withMonitor + "\nconfig: {metrics: {names: false}}": false,
		unprotected: false,
		unprotected + "config: {metrics: {names: true}}": true,
	} {
		hasNames := strings.Contains(configFile(t, render(t, values)), "names: true")
		equal(t, "metrics.names with "+values, hasNames, want)
	}
}

// certificateNames are some of the names that nodes and clients verify.
var certificateNames = []string{
	"posthouse-0", "posthouse-1", "posthouse-2", "posthouse-2.posthouse-headless.messaging.svc.cluster.local",
	"posthouse", "posthouse.messaging.svc", "posthouse-admin.messaging.svc.cluster.local", "localhost",
}

func verifyCertificate(t *testing.T, s *corev1.Secret, ca []byte, names ...string) {
	t.Helper()
	leaf := must(tls.X509KeyPair(s.Data["tls.crt"], s.Data["tls.key"]))(t).Leaf
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	for _, name := range names {
		for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
			if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: name, KeyUsages: []x509.ExtKeyUsage{usage}}); err != nil {
				t.Error(err)
			}
		}
	}
}

func TestGeneratedSecretsSurviveUpgrades(t *testing.T) {
	data := func(o objects, name string) map[string][]byte { return get[*corev1.Secret](t, o, name).Data }
	installed := render(t, ``)
	ca := data(installed, "posthouse-tls")["ca.crt"]
	verifyCertificate(t, get[*corev1.Secret](t, installed, "posthouse-tls"), ca, certificateNames...)
	if slices.Equal(data(installed, "posthouse-admin")["password"], data(render(t, ``), "posthouse-admin")["password"]) {
		t.Error("two installations have the same password")
	}

	upgraded := render(t, `config: {log: {level: debug}}`, installed...)
	equal(t, "number of Secrets", len(all[*corev1.Secret](upgraded)), 3)
	for _, s := range all[*corev1.Secret](upgraded) {
		equal(t, s.Name+" after an upgrade", s.Data, data(installed, s.Name))
	}

	renamed := render(t, withExtraNames, installed...)
	verifyCertificate(t, get[*corev1.Secret](t, renamed, "posthouse-tls"), ca, "posthouse-0", "mq.example.com", "192.0.2.1", "2001:db8::1")

	var kept objects // by helm uninstall
	for _, s := range all[*corev1.Secret](installed) {
		if s.Annotations["helm.sh/resource-policy"] == "keep" {
			kept = append(kept, s)
		}
	}
	reinstalled := render(t, ``, kept...)
	equal(t, "password after a reinstall", data(reinstalled, "posthouse-admin"), data(installed, "posthouse-admin"))
	verifyCertificate(t, get[*corev1.Secret](t, reinstalled, "posthouse-tls"), ca, "posthouse-0")
}

func mountedSecrets(t *testing.T, o objects) (names []string) {
	for _, v := range statefulSet(t, o).Spec.Template.Spec.Volumes {
		if v.Secret != nil {
			name := v.Secret.SecretName
			for _, item := range v.Secret.Items {
				name += "/" + item.Key
			}
			names = append(names, name)
		}
	}
	return names
}

// With these values the chart generates nothing, so tools that cannot look up Secrets, such as Argo CD, can render it.
func TestExistingSecretsReplaceGeneratedOnes(t *testing.T) {
	for values, want := range map[string]string{withTLSSecret: "my-tls", withCertManager: "posthouse-tls"} {
		o := render(t, values+"\n"+withAdminSecret)
		equal(t, "number of Secrets", len(all[*corev1.Secret](o)), 0)
		equal(t, "mounted Secrets", mountedSecrets(t, o), []string{want, "my-admin/pass"})
	}
}

func TestCertManagerUsesASelfSignedCAOrTheGivenIssuer(t *testing.T) {
	o := render(t, withCertManager)
	leaf := get[*certmanager.Certificate](t, o, "posthouse").Spec
	equal(t, "Secret", leaf.SecretName, mountedSecrets(t, o)[0])
	equal(t, "usages", leaf.Usages,
		[]certmanager.KeyUsage{certmanager.UsageDigitalSignature, certmanager.UsageServerAuth, certmanager.UsageClientAuth})
	for _, name := range certificateNames {
		equal(t, "the certificate names "+name, slices.Contains(leaf.DNSNames, name), true)
	}
	ca := get[*certmanager.Certificate](t, o, "posthouse-ca").Spec
	equal(t, "isCA", ca.IsCA, true)
	equal(t, "the issuer's Secret", get[*certmanager.Issuer](t, o, leaf.IssuerRef.Name).Spec.CA.SecretName, ca.SecretName)
	equal(t, "the CA is self-signed", get[*certmanager.Issuer](t, o, ca.IssuerRef.Name).Spec.SelfSigned != nil, true)

	o = render(t, withIssuer)
	issuer := get[*certmanager.Certificate](t, o, "posthouse").Spec.IssuerRef
	equal(t, "issuer", issuer.Kind+"/"+issuer.Name, "ClusterIssuer/internal")
	equal(t, "number of issuers", len(all[*certmanager.Issuer](o)), 0)
}
