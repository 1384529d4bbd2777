package manifest

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const somePolicy = `version: "3f2a9c1e07bd"
default:
  max-age: 30d
  default-max-messages: 50000
  unrouted: release
policies:
  - pattern: "orders/#"
    max-bytes: none
    default-max-bytes: 1536MiB
    default-overflow: reject
    allow-reject: true
  - pattern: "*.jobs"
    distribution: balanced
default-user:
  max-subscriptions: 100
users:
  - name: anna
    max-bytes: 20GiB
  - name: "CN=billing, O=x"
    max-subscriptions: none
    max-bytes: 1GiB
`

func TestPolicySurvivesYAMLAndJSONRoundTrips(t *testing.T) {
	p, err := ReadPolicy("policy.yaml", []byte(somePolicy))
	if err != nil {
		t.Fatal(err)
	}
	if a := p.Rules[0]; p.Version != "3f2a9c1e07bd" || p.Default.Caps.MaxAgeMS != 30*24*3600*1000 || a.Caps.MaxBytes != model.Unlimited ||
		a.Defaults.MaxBytes != 1536<<20 || a.Defaults.Overflow != model.OverflowReject || !a.AllowReject ||
		p.Rules[1].Distribution != model.Balanced {
		t.Errorf("%+v", p)
	}
	if anna, bela := p.CapsFor("anna"), p.CapsFor("bela"); anna.MaxSubscriptions != 100 || anna.MaxBytes != 20<<30 ||
		bela.MaxBytes != model.Unlimited {
		t.Errorf("%+v %+v", anna, bela)
	}
	if got := Format(new(admin.PolicyManifest(p))); got != somePolicy {
		t.Errorf("got\n%s", got)
	}
	text, err := json.Marshal(p)
	want := `{"version":"3f2a9c1e07bd","default":{"max-age":"30d","default-max-messages":50000,"unrouted":"release"},"policies":[` +
		`{"pattern":"orders/#","max-bytes":"none","default-max-bytes":"1536MiB","default-overflow":"reject","allow-reject":true},{"pattern":"*.jobs","distribution":"balanced"}],"default-user":{"max-subscriptions":100},` +
		`"users":[{"name":"anna","max-bytes":"20GiB"},{"name":"CN=billing, O=x","max-subscriptions":"none","max-bytes":"1GiB"}]}`
	if err != nil || string(text) != want {
		t.Errorf("%v\ngot  %s\nwant %s", err, text, want)
	}
	var again admin.PolicyDocument
	if err := json.Unmarshal(text, &again); err != nil || !reflect.DeepEqual(again, p) {
		t.Errorf("%v %+v", err, again)
	}
}

func TestInvalidPoliciesAreLocatedAndExplained(t *testing.T) {
	for name, test := range map[string]struct{ text, want string }{
		"unknown section": {"polices: []\n", `policy.yaml:1:1: polices: unknown section "polices"; did you mean policies?`},
		"another section": {"brokers: []\n", `unknown section "brokers"`},
		"a secret":        {"users: [{name: a, roles: [], password: {env: PATH}}]\n", `unknown field "password"`},
		"old queue key":   {"policies: [{pattern: a, kept: true}]\n", `unknown field "kept"`},
		"unknown key":     {"policies:\n  - pattern: a\n    max-mesages: 5\n", `policy.yaml:3:5: policy "a": unknown field "max-mesages"`},
		"unknown default": {"default: {max-size: 5}\n", `policy.yaml:1:11: default: unknown field "max-size"`},
		"bad duration": {"policies:\n  - pattern: a\n    max-age: 5\n",
			`policy.yaml:3:14: policy "a": max-age: "5" is not a duration; use`},
		"bad word": {"policies:\n  - {pattern: a, unrouted: drop}\n",
			`policy.yaml:2:28: policy "a": unrouted: "drop" is not one of accept, release`},
		"no pattern":      {"policies:\n  - type: queue\n", "policy.yaml:2:5: policy: pattern is missing"},
		"twice":           {"policies:\n  - pattern: a\n  - pattern: a\n", `policy.yaml:3:5: policy "a": is also on line 2; put all`},
		"type in default": {"default:\n  type: queue\n", `policy.yaml:2:3: default: unknown field "type"`},
		"no user name":    {"users:\n  - max-bytes: 1GiB\n", `policy.yaml:2:5: user: name is missing`},
		"user twice":      {"users:\n  - name: a\n  - name: a\n", `policy.yaml:3:5: user "a": is also on line 2`},
		"no bytes":        {"default-user: {max-bytes: 0}\n", `default-user: max-bytes: "0" must be greater than zero`},
		"nothing":         {"# nothing\n", "the file has no sections"},
		"no map":          {"- a\n", "policy.yaml:1:1:"},
	} {
		t.Run(name, func(t *testing.T) {
			if _, err := ReadPolicy("policy.yaml", []byte(test.text)); err == nil || !strings.Contains(err.Error(), test.want) {
				t.Errorf("got error %v, want it to contain %q", err, test.want)
			}
		})
	}
	if p, err := ReadPolicy("x", []byte("policies: []")); err != nil || len(p.Rules) != 0 {
		t.Error(err)
	}
}

func TestPolicyStripsOneLeadingSlash(t *testing.T) {
	p, err := ReadPolicy("policy.yaml", []byte(`policies: [{pattern: "/a/#", dead-letter-address: /dead}, {pattern: //b}]`))
	for range 2 { // the CLI parses the file, and the node parses the CLI's JSON
		if err != nil {
			t.Fatal(err)
		}
		if a, b := p.Rules[0], p.Rules[1]; a.Pattern != "a/#" || a.DeadLetterAddress != "dead" || b.Pattern != "/b" {
			t.Errorf("got %+v", p.Rules)
		}
		text, _ := json.Marshal(p)
		p, err = ReadPolicy("policy", text)
	}
	if p, err := ReadPolicy("policy.yaml", []byte(`policies: [{pattern: /a}, {pattern: a}]`)); err == nil && p.Check() == nil {
		t.Error("two spellings of one pattern were accepted")
	}
}
