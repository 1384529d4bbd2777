//go:build e2e

// Package monitoring tests the alert rules in deploy/prometheus and the dashboards in deploy/grafana. The tests that
// need Prometheus have the build tag "external".
package monitoring

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/goccy/go-yaml"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	rulesFile     = "deploy/prometheus/alerts.yaml"
	ruleTestsFile = "deploy/prometheus/alerts_test.yaml"
	configFile    = "deploy/prometheus/prometheus.yaml"
	runbookFile   = "deploy/docs/guides/alerts.md"
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

var dashboardFiles = []string{"deploy/grafana/cluster.json", "deploy/grafana/subscriptions.json"}

type rule struct {
	Alert, Expr         string
	Labels, Annotations map[string]string
}

type dashboard struct {
	Templating struct {
		List []struct{ Name, Type, Query string }
	}
	Panels []struct {
		Type, Title, Description string
		Datasource               struct{ UID string }
		Targets                  []struct{ Expr string }
	}
}

func read(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(testenv.Root(), path))
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func decode[T any](t *testing.T, path string, unmarshal func([]byte, any) error) (v T) {
	t.Helper()
	if err := unmarshal([]byte(read(t, path)), &v); err != nil {
		t.Fatalf("%s: %v", path, err)
	}
	return v
}

func readRules(t *testing.T) (rules []rule) {
	for _, g := range decode[struct{ Groups []struct{ Rules []rule } }](t, rulesFile, yaml.Unmarshal).Groups {
		rules = append(rules, g.Rules...)
	}
	return rules
}

func TestEveryRuleHasARunbook(t *testing.T) {
	rules, runbook := readRules(t), read(t, runbookFile)
	for _, r := range rules {
		if !strings.HasSuffix(r.Annotations["runbook_url"], "/"+runbookFile+"#"+strings.ToLower(r.Alert)) {
			t.Errorf("the runbook_url of %s does not lead to its section", r.Alert)
		}
		severity := r.Labels["severity"]
		if r.Annotations["summary"] == "" || (severity != "critical" && severity != "warning") {
			t.Errorf("%s needs a summary, and the severity critical or warning", r.Alert)
		}
		if !strings.Contains(runbook, "\n### "+r.Alert+"\n\n*"+severity+"*") {
			t.Errorf("%s has no section %s that begins with *%s*", runbookFile, r.Alert, severity)
		}
	}
	if n := strings.Count(runbook, "\n### "); n != len(rules) {
		t.Errorf("%s has %d sections for %d rules", runbookFile, n, len(rules))
	}
}

// Every command and flag that the runbook names is in the CLI reference. Most of them need a fault, so test/docs cannot
// run them.
func TestRunbookCommandsExist(t *testing.T) {
	reference := cluster.CLIReference(t)
	command, flag := regexp.MustCompile("`(posthouse(?: [a-z]+)+)([^`]*)`"), regexp.MustCompile(`--[a-z-]+`)
	for _, m := range command.FindAllStringSubmatch(strings.ReplaceAll(read(t, runbookFile), "\n", " "), -1) {
		_, help, ok := strings.Cut(reference, "\n## "+m[1]+"\n")
		if !ok {
			t.Errorf("%s does not exist", m[1])
		}
		help, _, _ = strings.Cut(help, "\n## ")
		for _, f := range flag.FindAllString(m[2], -1) {
			if !strings.Contains(help, f+" ") {
				t.Errorf("%s has no flag %s", m[1], f)
			}
		}
	}
}

func TestEveryRuleHasTestCases(t *testing.T) {
	type file struct {
		Tests []struct {
			Cases []struct {
				Name   string `yaml:"alertname"`
				Alerts []any  `yaml:"exp_alerts"`
			} `yaml:"alert_rule_test"`
		}
	}
	firing, quiet := map[string]bool{}, map[string]bool{}
	for _, test := range decode[file](t, ruleTestsFile, yaml.Unmarshal).Tests {
		for _, c := range test.Cases {
			if len(c.Alerts) > 0 {
				firing[c.Name] = true
			} else {
				quiet[c.Name] = true
			}
		}
	}
	for _, r := range readRules(t) {
		if !firing[r.Alert] || !quiet[r.Alert] {
			t.Errorf("%s needs a case in which %s fires, and one in which it does not", ruleTestsFile, r.Alert)
		}
	}
}

func TestMetricsExist(t *testing.T) {
	reference, name := read(t, "deploy/docs/reference/metrics.md"), regexp.MustCompile(`\bposthouse_\w+`)
	for _, file := range append([]string{rulesFile}, dashboardFiles...) {
		for _, metric := range name.FindAllString(read(t, file), -1) {
			if !strings.Contains(reference, "\n| `"+strings.TrimSuffix(metric, "_bucket")+"` |") {
				t.Errorf("%s uses %s, which is not in the metrics reference", file, metric)
			}
		}
	}
}

func TestPanelsAreComplete(t *testing.T) {
	for _, file := range dashboardFiles {
		for _, p := range decode[dashboard](t, file, json.Unmarshal).Panels {
			if p.Type != "row" && (p.Description == "" || p.Datasource.UID != "${datasource}" || len(p.Targets) == 0) {
				t.Errorf("%s: the panel %q needs a description, the data source variable and a query", file, p.Title)
			}
			for _, target := range p.Targets {
				if !strings.Contains(target.Expr, `job="$job"`) {
					t.Errorf("%s: the panel %q mixes clusters: %s", file, p.Title, target.Expr)
				}
			}
		}
	}
}
