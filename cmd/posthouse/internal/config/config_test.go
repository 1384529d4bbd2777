package config

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/router/common/model"
)

func load(t *testing.T, text string, environ []string, args ...string) (*Config, error) {
	t.Helper()
	path := ""
	if text != "" {
		path = filepath.Join(t.TempDir(), "node.yaml")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	set := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	AddFlags(set)
	if err := set.Parse(args); err != nil {
		t.Fatal(err)
	}
	c, err := Load(path, environ, set)
	if err != nil && path != "" {
		err = &trimmed{strings.ReplaceAll(err.Error(), path, "node.yaml")}
	}
	return c, err
}

type trimmed struct{ s string }

func (e *trimmed) Error() string { return e.s }

const three = `
node: b
cluster:
  id: orders
  nodes:
    - {name: a, raft: "10.0.0.1:7100", router: "10.0.0.1:7101"}
    - {name: b, raft: "10.0.0.2:7100", router: "10.0.0.2:7101"}
    - {name: c, raft: "10.0.0.3:7100", router: "10.0.0.3:7101"}
policies:
  - pattern: orders/#
    max-age: 14d
    allow-reject: true
insecure: true
`

func TestDiskWarnFollowsALargeDiskLow(t *testing.T) {
	if _, err := load(t, "disk: {low: 3GiB}\n", nil); err != nil {
		t.Fatal(err)
	}
}

func TestDefaultsDescribeASingleNodeOnLoopback(t *testing.T) {
	c, err := load(t, "", nil)
	if err != nil {
		t.Fatal(err)
	}
	if c.AMQP.Listen != "127.0.0.1:5672" || c.Admin.Listen != "127.0.0.1:8672" || c.Data != "./posthouse-data" || c.Auth.Required {
		t.Errorf("defaults: %+v", c)
	}
	if _, ok := c.Self(); ok {
		t.Error("a node without cluster.nodes is in a cluster")
	}
	if p := c.InitialPolicy(); p.Default != (model.Rule{}) { // the built-in values apply
		t.Errorf("default policy: %+v", p.Default)
	}
}

func TestFileConfiguresAThreeNodeCluster(t *testing.T) {
	c, err := load(t, three, nil)
	if err != nil {
		t.Fatal(err)
	}
	self, ok := c.Self()
	if !ok || self.Raft != "10.0.0.2:7100" || len(c.Cluster.Nodes) != 3 || c.Cluster.ID != "orders" {
		t.Errorf("cluster: %+v", c.Cluster)
	}
	if len(c.Policies) != 1 || c.Policies[0].Caps.MaxAgeMS != 14*24*3600*1000 || !c.Policies[0].AllowReject {
		t.Errorf("policies: %+v", c.Policies)
	}
}

// Flags override the environment, which overrides the file.
func TestFlagsOverrideVariablesWhichOverrideTheFile(t *testing.T) {
	c, err := load(t, three+"\nlog: {level: warn, format: json}\namqp:\n  idle-timeout: 5s\n",
		[]string{"POSTHOUSE_LOG_LEVEL=error", "POSTHOUSE_AMQP_IDLE_TIMEOUT=7s", "PATH=/bin"}, "--amqp.idle-timeout", "9s")
	if err != nil {
		t.Fatal(err)
	}
	if c.Log.Format != "json" || c.Log.Level != "error" || c.AMQP.IdleTimeout != 9*time.Second {
		t.Errorf("got %+v %+v", c.Log, c.AMQP)
	}
}

// Connection and link caps can be set from every source.
func TestCapsCanBeSetFromEverySource(t *testing.T) {
	c, err := load(t, "amqp: {max-connections: 11}\n", []string{"POSTHOUSE_AMQP_MAX_NODE_LINKS=12"}, "--limits.max-subscriptions=13")
	if err != nil || c.AMQP.MaxConnections != 11 || c.AMQP.MaxNodeLinks != 12 || c.Subscriptions.MaxSubscriptions != 13 {
		t.Errorf("%v: %+v %+v", err, c.AMQP, c.Subscriptions)
	}
	if _, err := load(t, "", nil, "--amqp.max-connections=0"); err == nil {
		t.Error("zero connections were accepted")
	}
}

// An SNI certificate needs its key and a default certificate.
func TestSNICertificateNeedsAKeyAndADefaultCertificate(t *testing.T) {
	c, err := load(t, "amqp:\n  tls: {cert: a.crt, key: a.key, certs: [{cert: b.crt, key: b.key}, {cert: /c.crt, key: c.key}]}\n", nil)
	if err != nil || len(c.AMQP.TLS.SNI) != 2 ||
		c.AMQP.TLS.SNI[1] != (certs.Pair{Cert: "/c.crt", Key: filepath.Join(filepath.Dir(c.AMQP.TLS.Key), "c.key")}) ||
		!filepath.IsAbs(c.AMQP.TLS.Key) { // relative paths start at the file's directory
		t.Errorf("%v: %+v", err, c)
	}
	for text, want := range map[string]string{
		"amqp:\n  tls: {certs: [{cert: b.crt, key: b.key}]}\n":                  "requires amqp.tls.cert",
		"amqp:\n  tls: {cert: a.crt, key: a.key, certs: [{cert: b.crt}]}\n":     "needs its key",
		"amqp:\n  tls: {cert: a.crt, key: a.key, client-crl: ca.crl}\n":         "requires amqp.tls.client-ca",
		"amqp:\n  tls: {cert: a.crt, key: a.key, require: certificate}\n":       "set amqp.tls.client-ca",
		"amqp:\n  tls: {cert: a, key: b, client-ca: c, require: certificate}\n": "set auth.required",
	} {
		if _, err := load(t, text, nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", text, err, want)
		}
	}
}

func TestListsCanBeSetByVariablesAndFlags(t *testing.T) {
	nodes := "name=a,raft=h:1,router=h:2;name=b,raft=h:3,router=h:4"
	c, err := load(t, "", []string{"POSTHOUSE_INSECURE=true", "POSTHOUSE_NODE=a", "POSTHOUSE_CLUSTER_NODES=" + nodes})
	if err != nil || len(c.Cluster.Nodes) != 2 {
		t.Fatalf("environment: %v %+v", err, c)
	}
	c, err = load(t, "", nil, "--insecure", "--node=b",
		"--cluster.nodes", "name=a,raft=h:1,router=h:2", "--cluster.nodes", "name=b,raft=h:3,router=h:4")
	if err != nil || len(c.Cluster.Nodes) != 2 || c.Cluster.Nodes[1].Router != "h:4" {
		t.Fatalf("flags: %v %+v", err, c)
	}
}

func TestInvalidSettingsAreLocatedAndExplained(t *testing.T) {
	for name, test := range map[string]struct {
		text    string
		environ []string
		args    []string
		want    []string
	}{
		"unknown key": {text: "node: a\namqp:\n  lisen: 127.0.0.1:1\n",
			want: []string{"node.yaml:3:3:", "amqp.lisen", "did you mean amqp.listen?"}},
		"unknown section": {text: "qqqqqqqqqqqqqqqqqqq: 1\n", want: []string{"node.yaml:1:1:", "unknown setting"}},
		"bad duration": {text: "amqp:\n  idle-timeout: 60\n",
			want: []string{"node.yaml:2:17:", "amqp.idle-timeout", `"60" is not a duration`, "30s"}},
		"bad size":          {text: "memory: much\n", want: []string{"node.yaml:1:9:", "memory", "not a size", "512MiB"}},
		"list for a value":  {text: "memory: [1, 2]\n", want: []string{"node.yaml:1:1:", "memory: takes one value"}},
		"value for section": {text: "amqp: yes\n", want: []string{"node.yaml:1:7:", "amqp: is a section"}},
		"duplicate id": {text: strings.Replace(three, "name: c", "name: a", 1),
			want: []string{"node.yaml:8:7:", `duplicate name "a"`}},
		"duplicate address": {text: strings.Replace(three, "10.0.0.3:7100", "10.0.0.1:7100", 1),
			want: []string{"node.yaml:8:7: cluster.nodes: duplicate address 10.0.0.1:7100 (nodes a and c)"}},
		"not a member": {text: strings.Replace(three, "node: b", "node: d", 1),
			want: []string{`node.yaml:2:7: node: "d" is not in cluster.nodes (a, b, c); set node to one of them`}},
		"unknown field": {text: strings.Replace(three, "raft: \"10.0.0.1", "rift: \"10.0.0.1", 1),
			want: []string{"node.yaml:6:17:", `unknown field "rift"`, "name, raft, router"}},
		"missing field": {text: "cluster:\n  nodes:\n    - {name: a}\n",
			want: []string{"node.yaml:3:7:", "cluster.nodes", "is missing"}},
		"same key twice": {text: "node: a\nnode: b\n", want: []string{"node.yaml:2:1:", "node"}},
		"broken syntax":  {text: "node: [a\n", want: []string{"node.yaml:1:"}},
		"bad pattern":    {text: "policies:\n  - pattern: a/#/b\n", want: []string{"node.yaml:2:14:", "# must be the last segment"}},
		"a limit of 0": {args: []string{"--policies=default-max-age=0s"},
			want: []string{"--policies", "default-max-age", `"0s" must be greater than zero`, "use none"}},
		"a type without a pattern": {text: "policies:\n  - type: queue\n", want: []string{"node.yaml:2:5: policies: pattern is missing"}},
		"two defaults":             {text: "policies:\n  - max-age: 1d\n  - max-age: 2d\n", want: []string{"node.yaml:3:5:", "only one entry"}},
		"no window": {text: "policies:\n  - {pattern: a, deduplicate-window: 0s}\n",
			want: []string{"node.yaml:2:38: policies: deduplicate-window:", "omit it"}},
		"a cap of 0": {text: "policies:\n  - {pattern: a, max-messages: 0}\n",
			want: []string{"node.yaml:2:32: policies: max-messages:", "use none"}},
		"empty data":       {environ: []string{"POSTHOUSE_DATA="}, want: []string{"POSTHOUSE_DATA", "data: is empty"}},
		"bind with a port": {text: "cluster: {bind: '0.0.0.0:7100'}\n", want: []string{"cluster.bind", "has a port"}},
		"bad variable": {environ: []string{"POSTHOUSE_NODDE=a"},
			want: []string{"environment variable POSTHOUSE_NODDE", "unknown setting"}},
		"bad variable text": {environ: []string{"POSTHOUSE_MEMORY=-1"},
			want: []string{"environment variable POSTHOUSE_MEMORY", "not a size"}},
		"bad flag":        {args: []string{"--amqp.listen=5672"}, want: []string{"--amqp.listen", "not HOST:PORT"}},
		"bad flag record": {args: []string{"--cluster.nodes=a"}, want: []string{"--cluster.nodes", "not FIELD=VALUE"}},
		"small frames": {text: "amqp: {max-frame-size: 100}\n",
			want: []string{"node.yaml:1:24: amqp.max-frame-size: 100 is not", "512", "64KiB"}},
		"no idle timeout": {text: "amqp: {idle-timeout: 0s}\n", want: []string{"amqp.idle-timeout", `"0s" must be greater than zero`}},
		"no reserve":      {text: "disk: {reserve: 0}\n", want: []string{"disk.reserve", `"0" must be greater than zero`}},
		"slow scrub":      {text: "disk: {scrub-rate: 4KiB}\n", want: []string{"disk.scrub-rate: 4KiB is too slow", "at least 1MiB"}},
		"one session":     {text: "amqp: {max-sessions: 1}\n", want: []string{"amqp.max-sessions: 1 is not between 2 and 65536"}},
		"many sessions":   {text: "amqp: {max-sessions: 100000}\n", want: []string{"amqp.max-sessions: 100000 is not between"}},
		"one link":        {text: "amqp: {max-links: 1}\n", want: []string{"amqp.max-links: 1 is not between 2 and"}},
		"long drain": {text: "amqp: {drain: 2h}\n",
			want: []string{"node.yaml:1:15: amqp.drain: 2h is above the maximum of 1h", "30s"}},
		"wildcard advertised": {text: "amqp: {advertise: \"0.0.0.0:5672\"}\n",
			want: []string{"node.yaml:1:19: amqp.advertise: ", "not an address that others can connect to", "a.example.com:5672"}},
		"not an origin": {text: "amqp:\n  websocket:\n    origins: https://app.example.com/page\n",
			want: []string{"node.yaml:3:14: amqp.websocket.origins: ", "invalid origin", "*.example.com"}},
		"full above low": {text: "disk: {low: 1MiB, full: 2MiB}\n",
			want: []string{"node.yaml:1:25: disk.full: 2MiB is above disk.low", "raise disk.low"}},
		"warned too late": {text: "disk: {low: 3GiB, warn: 2GiB}\n",
			want: []string{"node.yaml:1:13: disk.low: 3GiB is above disk.warn (2GiB)", "raise disk.warn"}},
		"no node at all": {text: strings.Replace(three, "node: b\n", "", 1),
			want: []string{`node.yaml:4:3: node: "posthouse" is not in cluster.nodes`, "set node"}},
		"one port": {text: strings.Replace(three, "10.0.0.3:7101", "10.0.0.3:7100", 1),
			want: []string{"node.yaml:8:7: cluster.nodes: duplicate address 10.0.0.3:7100 (nodes c and c)"}},
		"low beside full": {text: "disk: {low: 1MiB}\n", want: []string{"node.yaml:1:13: disk.full: 256MiB is above disk.low (1MiB)"}},
		"little memory": {text: "log: {level: info}\nmemory: 1MiB\n",
			want: []string{"node.yaml:2:9: memory: 1MiB is too little", "192MiB"}},
		"many shards": {text: "cluster: {shards: 100}\n",
			want: []string{"node.yaml:1:19: cluster.shards: 100 is not between 1 and 64"}},
		"a flag beside": {text: "disk: {low: 1GiB}\n", args: []string{"--disk.full=2GiB"},
			want: []string{"--disk.full: disk.full: 2GiB is above disk.low"}},
		"a variable beside": {text: "node: a\n", environ: []string{"POSTHOUSE_MEMORY=1MiB"},
			want: []string{"environment variable POSTHOUSE_MEMORY: memory: 1MiB is too little"}},
		"two documents": {text: "node: a\n---\nmemory: 1GiB\n",
			want: []string{"node.yaml:3:1: the file has 2 YAML documents", "above the ---"}},
		"same pattern": {text: "policies:\n  - pattern: a\n  - {pattern: a, isolated: refuse}\n",
			want: []string{"node.yaml:3:5: policies: duplicate pattern \"a\"", "in one entry"}},
		"tied patterns": {text: "policies:\n  - pattern: '*/eu'\n  - {pattern: orders/*}\n",
			want: []string{"node.yaml:3:5: policies: ", `"*/eu" and "orders/*" both match "orders/eu"`, `add a rule for "orders/eu"`}},
		"tied in flags": {args: []string{"--policies=pattern=*/eu", "--policies=pattern=orders/*"},
			want: []string{"--policies: ", "neither is more specific"}},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := load(t, test.text, test.environ, test.args...)
			if err == nil {
				t.Fatal("got no error")
			}
			for _, want := range test.want {
				if !strings.Contains(err.Error(), want) {
					t.Errorf("got error %q, want it to contain %q", err, want)
				}
			}
		})
	}
}

func TestFormatSize(t *testing.T) {
	for want, n := range map[string]int64{"0B": 0, "64KiB": 65536, "1.5GiB": 3 << 29, "1TiB": 1 << 40} {
		if got := FormatSize(n); got != want {
			t.Errorf("FormatSize(%d) = %q, want %q", n, got, want)
		}
	}
}

// A node is a cluster member, an interior router or an edge. Any mixture is refused with a remedy.
func TestNetworkSettingsMustDescribeOneKindOfNode(t *testing.T) {
	load := func(text string) (*Config, error) {
		path := filepath.Join(t.TempDir(), "posthouse.yaml")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return Load(path, nil, nil)
	}
	c, err := load("waypoint: false\nconnectors:\n  - {address: 'a.example.com:7101', cost: 5}\n  - {address: 'b.example.com:7101'}\n" +
		"listeners:\n  - {address: '0.0.0.0:7101'}\n  - {address: '0.0.0.0:7102', cost: 7}\n" +
		"  - {address: '0.0.0.0:5673', role: normal}\ncluster: {members: 'edge-*, r7'}\ninsecure: true\n")
	if err != nil {
		t.Fatal(err)
	}
	if c.Waypoint || !slices.Equal(c.Connectors,
		[]Connector{{"a.example.com:7101", RoleInterRouter, 5}, {"b.example.com:7101", RoleInterRouter, 1}}) ||
		!slices.Equal(c.Listeners, []Listener{{"0.0.0.0:7101", RoleInterRouter, 1}, {"0.0.0.0:7102", RoleInterRouter, 7},
			{"0.0.0.0:5673", RoleNormal, 0}}) || !slices.Equal(c.Cluster.Members, []string{"edge-*", "r7"}) {
		t.Errorf("%+v", c)
	}
	c, err = load("insecure: true\nwaypoint: false\nconnectors:\n  - {address: 'a:1', role: edge}\n  - {address: 'b:1', role: edge}\n")
	if err != nil || !c.Edge() || c.Connectors[1].Role != RoleEdge {
		t.Errorf("%+v, %v", c, err)
	}
	for text, want := range map[string]string{
		"connectors:\n  - {address: 'a:1', role: edge}\n":                                                    "set waypoint: false",
		"waypoint: false\nconnectors:\n  - {address: 'a:1', role: edge}\n  - {address: 'b:1'}\n":             "give all connectors role edge",
		"waypoint: false\nconnectors:\n  - {address: 'a:1', role: edge}\nlisteners:\n  - {address: 'b:1'}\n": "cannot accept other routers",
		"waypoint: false\nconnectors:\n  - {address: 'a:1', role: edge, cost: 2}\n":                          "order of preference",
		"waypoint: false\n":                                                                          "posthouse.yaml:1:11: waypoint: is false, but the node is not part of a network",
		"connectors:\n  - {address: 'a:1'}\n":                                                        "connectors: a network can have only one cluster",
		"connectors:\n  - {address: 'a:1', cost: 0}\n":                                               "cost: ",
		"connectors:\n  - {address: 'a:1', cost: 1000001}\n":                                         "is above 1000000",
		"listeners:\n  - {address: 'a:1', role: edgy}\n":                                             "normal, inter-router",
		"listeners:\n  - {address: 'a:1', role: normal, cost: 2}\n":                                  "only inter-router listeners have a cost",
		"cluster: {members: 'a*b'}\n":                                                                "neither a node name nor a prefix",
		"waypoint: false\ncluster:\n  nodes:\n    - {name: posthouse, raft: 'a:1', router: 'a:2'}\n": "give this node connectors instead",
	} {
		if _, err := load(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q\n got %v\nwant %s", text, err, want)
		}
	}
}

func TestTimeScaleAcceptsOnlyValuesInItsRange(t *testing.T) {
	if c, err := load(t, "", []string{TimeScaleEnv + "=2"}); err != nil || c.TimeScale != 2 {
		t.Errorf("got %+v, %v; want a time scale of 2", c, err)
	}
	for _, text := range []string{"", "0", "11", "0.5", "fast"} {
		if _, err := load(t, "", []string{TimeScaleEnv + "=" + text}); err == nil || !strings.Contains(err.Error(), TimeScaleEnv) {
			t.Errorf("%q: got error %v, want one that names the variable", text, err)
		}
	}
}

func TestFlagUsagesAreShortAndTyped(t *testing.T) {
	help := FlagUsages()
	for _, s := range Settings() {
		flag := "--" + s.Key + " " + s.Type
		if s.Key == "insecure" { // it takes no value
			flag = "--insecure "
		}
		if s.Type == "" || s.Group == "" || !strings.Contains(help, "\n  "+flag+" ") {
			t.Errorf("the help does not show the type and group of %+v", s)
		}
	}
	for line := range strings.Lines(help) {
		if len(line) > 120 {
			t.Errorf("got %d columns, want at most 120: %s", len(line), line)
		}
	}
}

func TestZoneAndReplicasCanBeSetFromEverySource(t *testing.T) {
	const file = "zone: rack-1\ncluster: {replicas: 3}\n"
	environ := []string{"POSTHOUSE_ZONE=eu_West.1a", "POSTHOUSE_CLUSTER_REPLICAS=5"}
	for _, x := range []struct {
		file           string
		environ, flags []string
		zone           string
		replicas       int
	}{
		{},
		{file: file, zone: "rack-1", replicas: 3},
		{file: file, environ: environ, zone: "eu_West.1a", replicas: 5},
		{file: file, environ: environ, flags: []string{"--zone=", "--cluster.replicas=0"}},
	} {
		c, err := load(t, x.file, x.environ, x.flags...)
		if err != nil {
			t.Fatal(err)
		}
		if c.Zone != x.zone || c.Cluster.Replicas != x.replicas {
			t.Errorf("%+v: got the zone %q and %d replicas", x, c.Zone, c.Cluster.Replicas)
		}
	}
	for flag, want := range map[string]string{
		"--cluster.replicas=1":              "use 3 or 5",
		"--cluster.replicas=all":            "use 3 or 5",
		"--zone=a/b":                        "not a valid zone",
		"--zone=" + strings.Repeat("z", 64): "up to 63",
	} {
		if _, err := load(t, "", nil, flag); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", flag, err, want)
		}
	}
}
