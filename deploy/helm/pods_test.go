package helm

import (
	"bytes"
	"cmp"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
)

// kubelet runs the pods of a rendered StatefulSet as Docker containers. It translates the parts of a pod spec that
// decide whether a node starts, and fails the test on a kind of volume, variable or probe that it cannot translate.
type kubelet struct {
	t       *testing.T
	release objects
	sts     *appsv1.StatefulSet
	network string // the Docker network, and the prefix of the containers' names
	dir     string // holds the volumes
}

func run(t *testing.T, name string, args ...string) string {
	t.Helper()
	out, err := exec.Command(name, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out))
}

func (k *kubelet) container(ordinal int) string { return fmt.Sprintf("%s-%d", k.network, ordinal) }

// start creates the pod with the given ordinal. A pod that is created again keeps its claimed volume.
func (k *kubelet) start(ordinal int) {
	k.startPod(ordinal, k.sts.Spec.Template.Spec)
}

func (k *kubelet) podName(ordinal int) string { return fmt.Sprintf("%s-%d", k.sts.Name, ordinal) }

// stop deletes the pods with the given ordinals.
func (k *kubelet) stop(ordinals ...int) {
	for _, ordinal := range ordinals {
		run(k.t, "docker", "rm", "--force", k.container(ordinal))
	}
}

// deleteClaims deletes the data volumes of the pods with the given ordinals.
func (k *kubelet) deleteClaims(ordinals ...int) {
	for _, ordinal := range ordinals {
		if err := os.RemoveAll(filepath.Join(k.dir, k.podName(ordinal), "data")); err != nil {
			k.t.Fatal(err)
		}
	}
}

// upgrade renders the release again, and updates the mounted ConfigMaps and Secrets of the running pods.
func (k *kubelet) upgrade(values string, running ...int) {
	k.release = render(k.t, values, k.release...)
	k.sts = statefulSet(k.t, k.release)
	for _, ordinal := range running {
		for _, v := range k.sts.Spec.Template.Spec.Volumes {
			k.volume(k.sts.Spec.Template.Spec, k.podName(ordinal), v.Name)
		}
	}
}

// offline starts the maintenance pod for an ordinal, runs a command in it, and ends the maintenance.
func (k *kubelet) offline(values string, ordinal int, stdin []byte, command string) {
	k.upgrade(values + "\nmaintenance: {pod: " + k.podName(ordinal) + "}")
	k.startPod(ordinal, get[*corev1.Pod](k.t, k.release, k.podName(ordinal)+"-offline").Spec)
	cmd := exec.Command("docker", append([]string{"exec", "--interactive", k.container(ordinal), "posthouse"}, strings.Fields(command)...)...)
	cmd.Stdin = bytes.NewReader(stdin)
	if out, err := cmd.CombinedOutput(); err != nil {
		k.t.Fatalf("posthouse %s: %v\n%s", command, err, out)
	}
	run(k.t, "docker", "stop", k.container(ordinal))
	equal(k.t, "exit code of the maintenance pod", run(k.t, "docker", "wait", k.container(ordinal)), "0")
	k.stop(ordinal)
	k.upgrade(values)
}

// startPod runs a pod spec with the name and the claimed volume of an ordinal.
func (k *kubelet) startPod(ordinal int, spec corev1.PodSpec) {
	t, name := k.t, k.podName(ordinal)
	c := spec.Containers[0]
	if len(spec.Containers) > 1 || spec.InitContainers != nil || c.Command != nil || c.EnvFrom != nil {
		t.Fatal("cannot translate further containers, command or envFrom")
	}
	args := []string{"run", "--detach", "--name", k.container(ordinal), "--hostname", name, "--network", k.network, "--no-healthcheck",
		fmt.Sprintf("--network-alias=%s.%s.%s.svc.cluster.local", name, k.sts.Spec.ServiceName, k.sts.Namespace),
		fmt.Sprintf("--user=%d:%d", *spec.SecurityContext.RunAsUser, *spec.SecurityContext.RunAsGroup),
		fmt.Sprintf("--group-add=%d", *spec.SecurityContext.FSGroup),
		fmt.Sprintf("--read-only=%t", *c.SecurityContext.ReadOnlyRootFilesystem),
		fmt.Sprintf("--security-opt=no-new-privileges=%t", !*c.SecurityContext.AllowPrivilegeEscalation),
		fmt.Sprintf("--memory=%d", c.Resources.Limits.Memory().Value()),
		fmt.Sprintf("--stop-timeout=%d", *spec.TerminationGracePeriodSeconds),
	}
	for _, capability := range c.SecurityContext.Capabilities.Drop {
		args = append(args, "--cap-drop="+string(capability))
	}
	for _, s := range all[*corev1.Service](k.release) {
		args = append(args, fmt.Sprintf("--network-alias=%s.%s.svc", s.Name, s.Namespace))
	}
	for _, e := range c.Env {
		if from := e.ValueFrom; from != nil {
			if from.FieldRef == nil || from.FieldRef.FieldPath != "metadata.name" {
				t.Fatalf("cannot translate the variable %v", e)
			}
			e.Value = name
		}
		args = append(args, "--env="+e.Name+"="+e.Value)
	}
	for _, m := range c.VolumeMounts {
		args = append(args, fmt.Sprintf("--mount=type=bind,src=%s,dst=%s,readonly=%t", k.volume(spec, name, m.Name), m.MountPath, m.ReadOnly))
	}
	t.Cleanup(func() {
		if t.Failed() {
			out, _ := exec.Command("docker", "logs", "--tail", "30", k.container(ordinal)).CombinedOutput()
			t.Logf("log of %s:\n%s", name, out)
		}
		exec.Command("docker", "rm", "--force", "--volumes", k.container(ordinal)).Run()
	})
	run(t, "docker", slices.Concat(args, []string{c.Image}, c.Args)...)
}

// volume returns the directory of a pod's volume. As in Kubernetes, its files belong to root and to the pod's fsGroup.
func (k *kubelet) volume(spec corev1.PodSpec, pod, name string) string {
	t, dir := k.t, filepath.Join(k.dir, pod, name)
	own := func(path string, mode fs.FileMode, err error) {
		if err := cmp.Or(err, os.Chown(path, 0, int(*spec.SecurityContext.FSGroup)), os.Chmod(path, mode)); err != nil {
			t.Fatal(err)
		}
	}
	write := func(file string, data []byte, mode fs.FileMode) {
		path := filepath.Join(dir, file)
		own(path, mode, os.WriteFile(path, data, mode))
	}
	own(dir, 0o775|fs.ModeSetgid, os.MkdirAll(dir, 0o700))
	if slices.ContainsFunc(k.sts.Spec.VolumeClaimTemplates, func(c corev1.PersistentVolumeClaim) bool { return c.Name == name }) {
		lost := filepath.Join(dir, "lost+found") // a new ext4 volume is not empty
		own(lost, 0o770, os.MkdirAll(lost, 0o700))
		return dir
	}
	switch v := spec.Volumes[slices.IndexFunc(spec.Volumes, func(v corev1.Volume) bool { return v.Name == name })]; {
	case v.EmptyDir != nil:
	case v.ConfigMap != nil:
		for file, text := range get[*corev1.ConfigMap](t, k.release, v.ConfigMap.Name).Data {
			write(file, []byte(text), 0o644)
		}
	case v.Secret != nil:
		for key, data := range get[*corev1.Secret](t, k.release, v.Secret.SecretName).Data {
			if v.Secret.Items == nil {
				write(key, data, fs.FileMode(*v.Secret.DefaultMode))
			} else if i := slices.IndexFunc(v.Secret.Items, func(item corev1.KeyToPath) bool { return item.Key == key }); i >= 0 {
				write(v.Secret.Items[i].Path, data, fs.FileMode(*v.Secret.DefaultMode))
			}
		}
	default:
		t.Fatalf("cannot translate the volume %v", v)
	}
	return dir
}

// probe runs a probe once, against the pod's own address.
func (k *kubelet) probe(ordinal int, p *corev1.Probe) error {
	ip := run(k.t, "docker", "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", k.container(ordinal))
	if ip == "" {
		k.t.Fatalf("pod %d has exited", ordinal)
	}
	port := containerPort(k.t, k.sts.Spec.Template.Spec.Containers[0], p.HTTPGet.Port.StrVal)
	client := http.Client{Timeout: time.Duration(p.TimeoutSeconds) * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get(fmt.Sprintf("http://%s:%d%s", ip, port, p.HTTPGet.Path))
	if err != nil {
		return err
	}
	response.Body.Close()
	if response.StatusCode >= http.StatusBadRequest {
		return fmt.Errorf("GET %s: %s", p.HTTPGet.Path, response.Status)
	}
	return nil
}

// await waits until a probe succeeds for each of the pods.
func (k *kubelet) await(p *corev1.Probe, ordinals ...int) {
	k.t.Helper()
	deadline := time.Now().Add(90 * time.Second)
	for _, ordinal := range ordinals {
		for err := k.probe(ordinal, p); err != nil; err = k.probe(ordinal, p) {
			if time.Now().After(deadline) {
				k.t.Fatalf("pod %d: %v", ordinal, err)
			}
			time.Sleep(200 * time.Millisecond)
		}
	}
}

// Three containers from the rendered pod spec form a cluster, require a login, and keep a message through a rolling
// update, a change of replicas, a restore and a recovery. A pod without a quorum is alive, but not ready.
func TestPodsFormACluster(t *testing.T) {
	if out, err := exec.Command("docker", "info").CombinedOutput(); err != nil || os.Geteuid() != 0 {
		t.Skipf("needs root and Docker: %v: %.200s", err, out)
	}
	id := fmt.Sprintf("posthouse-helm-test-%d", os.Getpid())
	run(t, "../image/build", id+":local")
	t.Cleanup(func() { exec.Command("docker", "rmi", id+":local").Run() })
	run(t, "docker", "network", "create", "--internal", id)
	t.Cleanup(func() { exec.Command("docker", "network", "rm", id).Run() })

	values := fmt.Sprintf("image: {repository: %s}\n", id)
	release := render(t, values)
	k := &kubelet{t: t, release: release, sts: statefulSet(t, release), network: id, dir: t.TempDir()}
	c := k.sts.Spec.Template.Spec.Containers[0]
	k.start(0)
	k.await(c.StartupProbe, 0)
	k.await(c.LivenessProbe, 0)
	if k.probe(0, c.ReadinessProbe) == nil {
		t.Error("a pod without a quorum is ready")
	}
	k.start(1)
	k.start(2)
	k.await(c.ReadinessProbe, 0, 1, 2)

	// The client is a fourth container. It knows only the Services' names, the CA and a password from the first render.
	ca := filepath.Join(t.TempDir(), "ca.crt")
	if err := os.WriteFile(ca, get[*corev1.Secret](t, release, "posthouse-tls").Data["ca.crt"], 0o644); err != nil {
		t.Fatal(err)
	}
	admin := "admin:" + string(get[*corev1.Secret](t, release, "posthouse-admin").Data["password"])
	const app = "app:correct-horse"
	client := func(login, command string) (string, error) {
		user, password, _ := strings.Cut(login, ":")
		cmd := exec.Command("docker", slices.Concat([]string{
			"run", "--rm", "--interactive", "--network", id, "--volume", ca + ":/ca.crt:ro", "--env=POSTHOUSE_USER=" + user,
			"--env=POSTHOUSE_PASSWORD=" + password, "--env=POSTHOUSE_URL=amqps://posthouse.messaging.svc:5671",
			"--env=POSTHOUSE_API=https://posthouse-admin.messaging.svc:8672", c.Image, "--tls-ca", "/ca.crt",
		}, strings.Fields(command))...)
		cmd.Stdin = strings.NewReader("correct-horse\n")
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	mustRun := func(login, command string) string {
		t.Helper()
		out, err := client(login, command)
		if err != nil {
			t.Fatalf("posthouse %s: %v\n%s", command, err, out)
		}
		return out
	}
	mustRun(admin, "role add orders --send orders --receive orders --create orders")
	mustRun(admin, "user add app --role orders --password-stdin")
	mustRun(app, "sub orders --durable billing --idle 100ms")
	mustRun(app, "pub orders order-4711")
	for _, command := range []string{"pub orders forged", "subscription ls"} {
		if out, err := client("", command); err == nil || !strings.Contains(out, "login") {
			t.Errorf("posthouse %s without a login: %v\n%s", command, err, out)
		}
	}

	// This upgrade issues a new certificate, so old and new pods run with different ones.
	k.release = render(t, values+withExtraNames+"\nconfig: {log: {format: json}}", release...)
	k.sts = statefulSet(t, k.release)
	for ordinal := 2; ordinal >= 0; ordinal-- {
		run(t, "docker", "stop", k.container(ordinal))
		equal(t, "exit code after SIGTERM", run(t, "docker", "wait", k.container(ordinal)), "0")
		run(t, "docker", "rm", k.container(ordinal))
		k.start(ordinal)
		k.await(c.ReadinessProbe, ordinal)
	}
	receive := func(want string) {
		t.Helper()
		if out := mustRun(app, "sub orders --durable billing --count 1 --idle 30s"); !strings.Contains(out, want) {
			t.Errorf("the subscriber did not receive %s:\n%s", want, out)
		}
	}
	backup, err := exec.Command("docker", "exec", k.container(0), "posthouse", "backup", "create", "-", "--api", "https://localhost:8672",
		"--tls-ca", "/run/posthouse/tls/ca.crt", "--user", "admin", "--password-file", "/run/posthouse/admin/password").Output()
	if err != nil {
		t.Fatalf("posthouse backup create: %v", err)
	}

	// The first three pods keep running while the cluster grows and shrinks. The commands run in pod 0, because Docker's
	// aliases, unlike a Service, also lead to containers that are not ready.
	cluster := func(args ...string) {
		t.Helper()
		run(t, "docker", slices.Concat([]string{"exec", k.container(0), "posthouse", "cluster"}, args, []string{"--api", "https://localhost:8672",
			"--tls-ca", "/run/posthouse/tls/ca.crt", "--user", "admin", "--password-file", "/run/posthouse/admin/password"})...)
	}
	k.upgrade(values+"replicas: 5", 0, 1, 2)
	k.start(3)
	k.start(4)
	k.await(c.StartupProbe, 3, 4)
	if k.probe(3, c.ReadinessProbe) == nil {
		t.Error("a pod that is not a member is ready")
	}
	const domain = ".posthouse-headless.messaging.svc.cluster.local"
	cluster("add", "posthouse-3=posthouse-3"+domain, "posthouse-4=posthouse-4"+domain)
	k.await(c.ReadinessProbe, 0, 1, 2, 3, 4)
	cluster("remove", "posthouse-3", "posthouse-4", "--yes")
	k.upgrade(values, 0, 1, 2)
	k.stop(3, 4)
	cluster("status", "--wait", "1m")
	receive("order-4711")

	startAll := func() {
		for ordinal := range 3 {
			k.start(ordinal)
		}
		k.await(c.ReadinessProbe, 0, 1, 2)
	}
	k.stop(0, 1, 2)
	k.deleteClaims(0, 1, 2)
	k.offline(values, 0, backup, "backup restore -")
	startAll()
	k.stop(0, 1, 2)
	k.deleteClaims(0, 2)
	k.offline(values, 1, nil, "cluster recover --yes")
	startAll()
	receive("order-4711") // acknowledged after the backup
}
