package cluster

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/auth"
)

func readLine(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(b))
}

func TestClusterInitWritesSecretsAndOverwritesNothing(t *testing.T) {
	clitest.InTempDir(t, nil)
	out := posthouse.Step(t, "cluster init --dir d --name prod --nodes a=10.0.0.1,b=b.example.com,c=fd00::3 --host mq.example.com", 0,
		"d/admin.password", "amqps://[fd00::3]:5671", "systemctl enable")
	password := readLine(t, "d/admin.password")
	if strings.Contains(out, password) {
		t.Errorf("the password is printed: %s", out)
	}
	var v auth.Verifier
	if err := v.UnmarshalText([]byte(readLine(t, "d/b/admin.verifier"))); err != nil || (&auth.User{Password: &v}).FindPassword(password) == nil {
		t.Errorf("the verifier does not match the password: %v", err)
	}
	for _, path := range []string{"d/admin.password", "d/ca/ca.key", "d/b/node.key", "d/b/admin.verifier", "contexts.yaml"} {
		clitest.WantMode(t, path, 0o600)
	}
	const want = "[d/b/admin.verifier d/b/ca.crt d/b/node.crt d/b/node.key d/b/posthouse.yaml]"
	if files, _ := filepath.Glob("d/b/*"); fmt.Sprint(files) != want {
		t.Errorf("got files %v, want %s", files, want)
	}
	pair, err := tls.LoadX509KeyPair("d/b/node.crt", "d/b/node.key")
	if err != nil {
		t.Fatal(err)
	}
	if got := fmt.Sprint(pair.Leaf.DNSNames); got != "[b b.example.com mq.example.com localhost 127.0.0.1]" {
		t.Errorf("the certificate names %s", got)
	}
	posthouse.Step(t, "context show", 0, "prod", "amqps://10.0.0.1:5671,amqps://", "https://10.0.0.1:8672,https://", "/d/ca/ca.crt")
	if s := clitest.SavedContext(t, "prod"); s.User != "admin" || string(s.Password) != password {
		t.Errorf("the context has another login: %+v", s)
	}

	posthouse.Step(t, "cluster init --dir d --nodes a=h", exit.Failed, "d is not empty")
	posthouse.Step(t, "cluster init --dir e --name prod --nodes a=h", exit.Failed, "the context prod exists")
	t.Setenv("POSTHOUSE_CONTEXTS", filepath.Join(os.DevNull, "contexts.yaml"))
	posthouse.Step(t, "cluster init --dir e --nodes a=h", exit.Failed, "save the contexts")
	if left, _ := filepath.Glob("e/*"); len(left) > 0 || readLine(t, "d/admin.password") != password {
		t.Errorf("failed commands left %v, or changed the password", left)
	}
}

func TestClusterInitDerivesAddressesFromTheNodeList(t *testing.T) {
	// Each value lists node c's data directory, AMQP, advertised, AMQPS, admin, metrics and Raft addresses.
	for flags, want := range map[string]string{
		"--nodes a=h1,b=h2,c=h3":             "/var/lib/posthouse 127.0.0.1:5672 h3:5672 0.0.0.0:5671 0.0.0.0:8672 0.0.0.0:9672 0.0.0.0:7100",
		"--nodes a=h1,b=h2,c=h2 --data /srv": "/srv/c 127.0.0.1:5682 h2:5682 0.0.0.0:5681 0.0.0.0:8682 0.0.0.0:9682 0.0.0.0:7110",
		"--nodes a=localhost,b=127.0.0.1,c=127.0.0.1": "d/c/data 127.0.0.1:5692  127.0.0.1:5691 " +
			"127.0.0.1:8692 127.0.0.1:9692 127.0.0.1:7120",
		"--nodes a=127.0.0.1,b=127.0.0.2,c=127.0.0.3 --port-offset 10000": "d/c/data 127.0.0.3:15672  " +
			"127.0.0.3:15671 127.0.0.3:18672 127.0.0.3:19672 127.0.0.3:17100",
		"--nodes c=[::1]": "d/c/data [::1]:5672  [::1]:5671 [::1]:8672 [::1]:9672 [::1]:7100",
	} {
		clitest.InTempDir(t, nil)
		posthouse.Step(t, "cluster init --dir d "+flags, 0)
		c, err := config.Load("d/c/posthouse.yaml", nil, nil)
		if err != nil {
			t.Fatalf("%s: %v", flags, err)
		}
		self, _ := c.Self()
		dir, _ := os.Getwd()
		got := strings.Join([]string{strings.TrimPrefix(c.Data, dir+"/"), c.AMQP.Listen, c.AMQP.Advertise, c.AMQP.TLS.Listen,
			c.Admin.Listen, c.Metrics.Listen, c.Cluster.BindAddress(self.Raft)}, " ")
		if got != want || !c.Auth.Required {
			t.Errorf("%s: login required: %v\ngot  %s\nwant %s", flags, c.Auth.Required, got, want)
		}
	}
}

func TestClusterInitRefusesInvalidInput(t *testing.T) {
	clitest.InTempDir(t, nil)
	for flags, want := range map[string]string{
		"":                                 "--nodes is required",
		"--nodes 10.0.0.1":                 "is not NAME=HOST",
		"--nodes a=h1,b=h2":                "list an odd number",
		"--nodes a=h1,A=h2,c=h3":           `duplicate name "A"`,
		"--nodes ../a=h":                   "not a valid name",
		"--nodes ca=h":                     "reserved",
		"--nodes a=h:7100":                 "without scheme or port",
		"--nodes a=0.0.0.0":                "not the DNS name or IP address",
		"--nodes a=127.0.0.1,b=h2,c=h3":    "use loopback for all nodes or for none",
		"--nodes a=h --host https://x":     "--host",
		"--nodes a=h,b=i --grow-to 6":      "list an odd number",
		"--nodes a=h,b=i,c=j,d=k":          "4 or 6 with --replicas 3",
		"--nodes a=h,b=i,c=j --grow-to 2":  "--grow-to: 2 is not between 3",
		"--nodes a=h --grow-to 8":          "7, the largest cluster",
		"--nodes a=h --shards 0":           "--shards: 0 is not between",
		"--nodes a=h --replicas 2":         "use 3 or 5",
		"--nodes a=h,b=i,c=j --replicas 5": "need as many members",
		"--nodes a=h --zones x":            "is not NAME=ZONE",
		"--nodes a=h --zones b=x":          "not one of the new nodes",
		"--nodes a=h --zones a=x,a=y":      `duplicate name "a"`,
		"--nodes a=h --zones a=x/y":        "not a valid zone",
		"--nodes a=h,b=i,c=j --zones a=x":  "node b has no zone",
		"--add d=h --shards 12":            "omit --grow-to",
		"--nodes a=h --name a/b":           "--name",
		"--nodes a=h --port-offset 60000":  "beyond 65535",
		"--nodes a=h --port-offset=-10000": "must not be negative",
	} {
		posthouse.Step(t, "cluster init "+flags, exit.Usage, want)
	}
	if written, _ := filepath.Glob("*"); len(written) > 0 {
		t.Errorf("wrote %v", written)
	}
}

func TestClusterInitWarnsOfSharedHost(t *testing.T) {
	for nodes, want := range map[string]int{"a=h,b=i,c=h": 1, "a=h,b=h,c=h": 1, "a=h,b=i,c=j": 0, "a=h": 0, "a=::1,b=::1,c=::1": 0} {
		code, _, stderr := posthouse.Run("cluster", "init", "--no-context", "--dir", t.TempDir(), "--nodes", nodes)
		if code != 0 || strings.Count(stderr, "loses its quorum") != want {
			t.Errorf("%s: want %d warnings in: %s", nodes, want, stderr)
		}
	}
}

func TestClusterInitAddsNodesToAnExistingDirectory(t *testing.T) {
	clitest.InTempDir(t, nil)
	posthouse.Step(t, "cluster init --dir d --add b=h2", exit.Failed, "d holds no NODE/posthouse.yaml")
	posthouse.Step(t, "cluster init --dir d --name prod --port-offset 100 --nodes a=h1", 0)
	before := readLine(t, "d/a/posthouse.yaml")
	posthouse.Step(t, "cluster init --dir d --add b=h2,c=h1", 0, "posthouse cluster add b=h2:7200:7201 c=h1:7210:7211")
	posthouse.Step(t, "cluster init --dir d --add e=h5 --port-offset 0", 0, "posthouse cluster add e=h5\n")

	c, err := config.Load("d/e/posthouse.yaml", nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	const want = "prod [{a h1:7200 h1:7201} {b h2:7200 h2:7201} {c h1:7210 h1:7211} {e h5:7100 h5:7101}]"
	if got := fmt.Sprint(c.Cluster.ID, " ", c.Cluster.Nodes); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	set, err := certs.LoadNode(certs.Files{Cert: "d/e/node.crt", Key: "d/e/node.key", CA: "d/a/ca.crt"}, "e")
	if err != nil || set.NodeError() != nil {
		t.Errorf("the first node's CA does not accept the new certificate: %v", cmp.Or(err, set.NodeError()))
	}
	if readLine(t, "d/e/admin.verifier") != readLine(t, "d/a/admin.verifier") || readLine(t, "d/a/posthouse.yaml") != before {
		t.Error("the verifiers differ, or the first node's configuration has changed")
	}

	posthouse.Step(t, "cluster init --dir d --add B=h9", exit.Usage, "already has a directory")
	posthouse.Step(t, "cluster init --dir d --add f=127.0.0.1", exit.Usage, "loopback")
	posthouse.Step(t, "cluster init --dir d --add f=h6 --nodes a=h1", exit.Usage, "omit --name and --nodes")
	os.Remove("d/ca/ca.key")
	posthouse.Step(t, "cluster init --dir d --add f=h6", exit.Failed, "ca.key")
	if _, err := os.Stat("d/f"); err == nil {
		t.Error("the failed command left a directory")
	}
	posthouse.Step(t, "cluster init --dir five --nodes a=h,b=i,c=j,d=k,e=l", 0, "amqps://l:5671")
}

// shardSettings describes the shards, the replicas and the zone in a node's configuration.
func shardSettings(t *testing.T, dir string) string {
	t.Helper()
	c, err := config.Load(filepath.Join(dir, configFileName), nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("shards=%d replicas=%d zone=%s", c.Cluster.Shards, c.Cluster.Replicas, c.Zone)
}

func TestClusterInitChoosesAndExplainsTheShards(t *testing.T) {
	for _, c := range []struct{ flags, settings, says string }{
		{"", "shards=3 replicas=0", "start over with --grow-to"},
		{"--grow-to 3", "shards=3 replicas=0", "which is the default"},
		{"--grow-to 6", "shards=12 replicas=3", "With 6 members, each stores 50%"},
		{"--grow-to 5 --replicas 0", "shards=3 replicas=0", "Every member stores every shard"},
		{"--grow-to 7 --replicas 5 --shards 14", "shards=14 replicas=5", "as --shards says"},
		{"--replicas 3", "shards=12 replicas=3", "divide evenly"},
	} {
		clitest.InTempDir(t, nil)
		posthouse.Step(t, "cluster init --dir d --nodes a=h,b=i,c=j --zones a=x,b=y,c=z "+c.flags, 0, c.says, "cannot be changed")
		posthouse.Step(t, "cluster init --dir d --add e=k --zones e=w", 0)
		for dir, zone := range map[string]string{"d/b": "y", "d/e": "w"} {
			if got, want := shardSettings(t, dir), c.settings+" zone="+zone; got != want {
				t.Errorf("%q: %s has %s, want %s", c.flags, dir, got, want)
			}
		}
	}
}

func TestClusterInitWarnsIfOneZoneCanStopTheCluster(t *testing.T) {
	clitest.InTempDir(t, nil)
	for _, c := range []struct{ flags, warning string }{
		{"--dir plain --nodes a=h,b=i,c=j", ""},
		{"--dir none --nodes a=h,b=i,c=j --grow-to 6", "no zone is set for 3 nodes"},
		{"--dir two --nodes a=h,b=i,c=j --zones a=x,b=y,c=y", "only 2 zones"},
		{"--dir d --nodes a=h,b=i,c=j,d=k --replicas 3 --zones a=x,b=y,c=z,d=x", "zone x has 2 of the 4 nodes"},
		{"--dir d --add e=l --zones e=y", ""},
		{"--dir d --add f=m", "no zone is set for 1 node"},
	} {
		code, _, stderr := posthouse.Run(strings.Fields("cluster init --no-context " + c.flags)...)
		if code != 0 || (stderr == "") != (c.warning == "") || !strings.Contains(stderr, c.warning) {
			t.Errorf("%s: got exit code %d and %q, want the warning %q", c.flags, code, stderr, c.warning)
		}
	}
}
