package manifest

import (
	"encoding/json"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/danielgtaylor/huma/v2"
	"github.com/goccy/go-yaml"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func read(t *testing.T, text, dir string) *File {
	t.Helper()
	return must(Read("m.yaml", []byte(text), dir))(t)
}

func problemsOf(f *File, found ...admin.Problem) string {
	var lines []string
	for _, problem := range f.Explain(found) {
		lines = append(lines, problem.String())
	}
	return strings.Join(lines, "\n")
}

func repositoryFile(t *testing.T, path string) string {
	return string(must(os.ReadFile(filepath.Join(testenv.Root(), path)))(t))
}

// everything returns a manifest with every field that an export can have, and with texts that YAML could misread.
func everything() admin.Manifest {
	kept := admin.Secret{Keep: true}
	limits := model.Limits{MaxMessages: 5, MaxBytes: model.Unlimited, MaxAgeMS: 1500, Overflow: model.OverflowReject}
	m := admin.Manifest{
		Sections: admin.Sections(),
		Roles: []role{
			{Name: "null", Send: []string{"#", "*/a"}, Receive: []string{"${user}/#"}, Create: []string{"no"}, CreateQueue: []string{"1"}},
		},
		Users:   []admin.ManifestUser{{Name: "a.b", Roles: []string{"null"}, Password: kept}, {Name: "a-b", Roles: []string{}, Password: kept}},
		Routers: []admin.RouterGrant{{Name: "*", Interior: true, Users: []string{"a*"}, Addresses: []string{"a, b"}}},
		Subscriptions: []subscription{
			{Name: "007", Owner: "a.b", Address: "//a", Selector: "a = 'x: \"y\" \\ #'\n\tOR é = '\x1b\u009b'", Shared: true, Limits: limits},
			{Name: "007", Owner: "a-b", Address: "true"},
		},
		Queues: []admin.ManifestQueue{{Address: "jobs", Limits: limits}},
		Brokers: []broker{
			{Name: "old", URLs: []string{"amqps://h:1"}, Hostname: "vhost:a", User: "u", Password: kept, CA: kept, Certificate: kept, Key: kept},
		},
		BrokerRules: []model.BrokerRule{{
			Name: "r", Broker: "old", Mode: model.BrokerOut, Address: "a", BrokerAddress: "/queues/a", BrokerCapability: "queue", Prefetch: 7,
			Subscription: "007", Owner: "a.b", DiscardUnmatched: true, Disabled: true,
		}},
	}
	m.Issuers = []issuer{{
		Name: "no", URL: "https://h", Audience: "1", CA: kept, Keys: kept, MinSession: "0s",
		ConsoleClient: "c", ConsoleSecret: kept, ConsoleCallback: "https://c", ConsoleScopes: []string{"groups"},
	}}
	m.Users[0].Logins = []admin.Login{{Issuer: "no", Claim: "sub", Value: "007"}, {Issuer: "no", Claim: "a.b", Value: "x: {y}, z"}}
	m.Policy.Default = model.Rule{Defaults: limits, Priority: "5", AutoCreateQueues: "false"}
	m.Policy.Rules = []model.Rule{{Pattern: "#", AllowReject: true, DeadLetterAddress: "1"}}
	m.Policy.DefaultUser.MaxLinks = 3
	m.Policy.Users = []model.UserRule{
		{Name: "a.b", MaxBytes: 1 << 30}, {Name: "anonymous", MaxQueues: 1},
	}
	return m
}

func TestReadIsTheInverseOfFormatAndJSON(t *testing.T) {
	want := everything()
	asJSON := must(json.Marshal(must(JSON(&want))(t)))(t)
	for _, text := range []string{Format(&want), string(asJSON)} {
		f := read(t, text, ".")
		f.Manifest.Sections = want.Sections // JSON sorts them
		if !f.Valid() || !reflect.DeepEqual(f.Manifest, want) {
			t.Errorf("%s\n%s\ngot  %+v\nwant %+v", text, problemsOf(f), f.Manifest, want)
		}
	}
}

func TestExportGivesEachSecretItsOwnVariable(t *testing.T) {
	t.Setenv("USER_A_B_PASSWORD", "first")
	t.Setenv("USER_A_B_PASSWORD_2", "second")
	users := read(t, Format(new(everything())), ".").Manifest.Users
	if users[0].Password.Value != "first" || users[1].Password.Value != "second" {
		t.Errorf("got %+v", users)
	}
}

func TestAManifestWithOnlyCapsCreatesNoUser(t *testing.T) {
	text := repositoryFile(t, "deploy/policy/openstack.yaml") + "\nversion: \"0123\"\nusers: [{name: billing, max-bytes: 1GiB}]\ndefault:\n"
	want := must(ReadPolicy("policy.yaml", []byte(text)))(t)
	f := read(t, text, ".")
	if !f.Valid() || !reflect.DeepEqual(f.Manifest.Policy, want) || len(f.Manifest.Users) > 0 {
		t.Errorf("%s\ngot  %+v\nwant %+v", problemsOf(f), f.Manifest, want)
	}
}

func TestEveryProblemIsReportedWithItsPosition(t *testing.T) {
	f := read(t, `subscriptons: []
users:
  - name: a
    roles: monitor
    password: hunter22
  - name: b
    password: keep
  - {name: c, roles: [], password: {env: NOT_SET_ANYWHERE}}
  - {name: d, roles: [], password: {file: missing}}
  - {name: e, roles: [], password: {fil: x}}
subscriptions:
  - name: s
    address: #
    max-mesages: 5
    max-age: 12
    shared: yes
  - name: s
    overflow: drop
  - {name: fine, address: orders, max-bytes: 1TiB}
queues: {address: q}
roles:
  - {name: r, send: [a]}
policies:
  - {pattern: a, dead-letter-address: b}
`, "dir")
	got := problemsOf(f,
		admin.Problem{Section: admin.SectionSubscriptions, Index: 0, Message: "a consequence of the missing address"},
		admin.Problem{Section: admin.SectionSubscriptions, Index: 1, Message: "max-bytes 1TiB is not allowed"},
		admin.Problem{Section: admin.SectionPolicies, Index: -1, Message: `policy of "a": dead-letter-address: "b" is not a queue`},
		admin.Problem{Section: admin.SectionUsers, Index: -1, Message: "no administrator"},
	)
	const want = `m.yaml:1:1: subscriptons: unknown section "subscriptons"; did you mean subscriptions?
m.yaml:2:1: users: no administrator
m.yaml:4:12: user "a": roles: takes a list; write it in brackets, as in ["a", "b"]
m.yaml:5:15: user "a": password: a secret does not belong in this file; write {file: PATH}, {env: NAME} or keep
m.yaml:7:15: user "b": password: an entry without roles sets only caps; add roles, or roles: [] for none
m.yaml:8:36: user "c": password: $NOT_SET_ANYWHERE is not set; supply it, or write keep
m.yaml:9:36: user "d": password: the file dir/missing does not exist; supply it, or write keep
m.yaml:10:37: user "e": password: unknown field "fil"; did you mean file?
m.yaml:13:13: subscription "s": address: has no value; give one, in quotes if it begins with #, or remove the field
m.yaml:14:5: subscription "s": unknown field "max-mesages"; did you mean max-messages?
m.yaml:15:14: subscription "s": max-age: "12" is not a duration; use a number and a unit, such as 500ms, 30s, 10m, 12h or 7d
m.yaml:16:13: subscription "s": shared: "yes" is not one of true, false
m.yaml:17:5: subscription "s": address is missing; add it
m.yaml:17:5: subscription "s": is also on line 12; put all its fields in one entry
m.yaml:18:15: subscription "s": overflow: "drop" is not one of drop-oldest, reject, drop-newest, suspend
m.yaml:19:46: subscription "fine": max-bytes 1TiB is not allowed
m.yaml:20:1: queues: takes a list; begin each entry with a dash, or write [] for none
m.yaml:24:39: policy "a": dead-letter-address: "b" is not a queue`
	if got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}

func TestAFileWithoutOneMappingIsRefused(t *testing.T) {
	for text, want := range map[string]string{
		"":                            "no sections",
		"# only a comment\n":          "no sections",
		"roles: &all []\n":            "m.yaml:1:8: YAML anchors, aliases and tags are not supported",
		"- a\n":                       "no sections",
		"roles: []\nroles: []\n":      "m.yaml:2:1",
		"roles: []\n---\nusers: []\n": "2 YAML documents",
	} {
		if _, err := Read("m.yaml", []byte(text), "."); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}

func TestSecretFilesAreRelativeToTheManifest(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "secret"), []byte(" text \r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	f := read(t, "brokers: [{name: b, urls: [], password: {file: secret}, ca: {file: secret}, key: {file: none, optional: true}}]", dir)
	if b := f.Manifest.Brokers[0]; !f.Valid() || b.Password.Value != " text " || b.CA.Value != " text \r\n" || !b.Key.Keep {
		t.Errorf("got %+v: %s", b, problemsOf(f))
	}
}

func TestSchemaReference(t *testing.T) {
	testenv.Golden(t, "deploy/docs/reference/manifest.schema.json", string(Schema()))
}

func TestSchemaAcceptsExportsAndExamplesButNotMistakes(t *testing.T) {
	var schema huma.Schema
	if err := json.Unmarshal(Schema(), &schema); err != nil {
		t.Fatal(err)
	}
	schema.PrecomputeMessages()
	validate := func(text string) []error {
		var document any
		if err := yaml.Unmarshal([]byte(text), &document); err != nil {
			t.Fatal(err)
		}
		if err := json.Unmarshal(must(json.Marshal(document))(t), &document); err != nil { // for JSON's types
			t.Fatal(err)
		}
		var result huma.ValidateResult
		registry := huma.NewMapRegistry("", huma.DefaultSchemaNamer)
		huma.Validate(registry, &schema, huma.NewPathBuffer(nil, 0), huma.ModeWriteToServer, document, &result)
		return result.Errors
	}
	valid := []string{
		Format(new(everything())), Format(&admin.Manifest{Sections: admin.Sections()}), repositoryFile(t, "deploy/policy/openstack.yaml"),
		"users: [{name: a, roles: [], password: keep}]",
	}
	example := regexp.MustCompile("(?s)```yaml\n(# (?:manifest|all-sections|policy).yaml\n.*?)```")
	for _, page := range []string{"guides/gitops.md", "guides/policy.md"} {
		matches := example.FindAllStringSubmatch(repositoryFile(t, "deploy/docs/"+page), -1)
		if len(matches) == 0 {
			t.Errorf("%s has no example of a manifest", page)
		}
		for _, m := range matches {
			valid = append(valid, m[1])
		}
	}
	for _, text := range valid {
		if errs := validate(text); len(errs) > 0 {
			t.Errorf("%v in\n%s", errs, text)
		}
	}
	for _, text := range []string{
		"subscription: []", "queues: [{address: a, max-mesages: 1}]", "subscriptions: [{name: a}]",
		"users: [{name: a, password: hunter22}]", "queues: [{address: a, overflow: drop}]", "default: {type: queue}",
	} {
		if len(validate(text)) == 0 {
			t.Errorf("the schema accepts %s", text)
		}
	}
}

func TestReferenceNamesEverySectionAndField(t *testing.T) {
	page := repositoryFile(t, "deploy/docs/guides/gitops.md")
	inOtherPages := regexp.MustCompile(`^max-|^keep-dropped|^(ack-timeout|redelivery-delay|overflow)$`)
	for _, s := range sections {
		names := []string{s.name}
		if items, isList := s.schema["items"].(object); isList && s.name != admin.SectionPolicies {
			for name := range items["properties"].(object) {
				names = append(names, name)
			}
		}
		for _, name := range names {
			if !inOtherPages.MatchString(name) && !strings.Contains(page, "`"+name+"`") {
				t.Errorf("the reference lacks %s of %s", name, s.name)
			}
		}
	}
}

func TestSubscriptionAddressMayBeAYAMLList(t *testing.T) {
	f := read(t, `subscriptions: [{name: s, address: [a.x, "a.y.#"]}]`, "")
	if got := f.Manifest.Subscriptions[0].Address; got != "a.x,a.y.#" {
		t.Errorf("got %q, with the problems %q", got, problemsOf(f))
	}
}

func FuzzRead(f *testing.F) {
	all := everything()
	f.Add(Format(&all))
	f.Add("version: 1\nsubscriptions:\n  - {name: a, address: [b, c.#]}\nusers: &x\n  - *x\n")
	f.Fuzz(func(t *testing.T, text string) {
		testenv.LimitCost(t, len(text))
		if strings.Contains(text, "file") {
			return // it could name any file of this machine
		}
		file, err := Read("m.yaml", []byte(text), "")
		if err != nil {
			return
		}
		if problems := file.Explain(nil); file.Valid() != (len(problems) == 0) {
			t.Errorf("Valid is %t, and the problems are %v", file.Valid(), problems)
		}
		Format(&file.Manifest)
	})
}
