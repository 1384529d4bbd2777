//go:build e2e

package docs

import (
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestPolicyFieldsAreDocumented(t *testing.T) {
	policy, limits := read(t, "deploy/docs/guides/policy.md"), read(t, "deploy/docs/guides/limits.md")
	for _, f := range model.Fields() {
		limit := strings.TrimPrefix(f.Name, "default-")
		if !strings.Contains(policy, "\n| `"+f.Name+"` |") && !strings.Contains(limits, "\n| `"+limit+"` |") {
			t.Errorf("the policy field %s is not documented", f.Name)
		}
	}
	_, rules, _ := strings.Cut(policy, "## Rule fields")
	rules, _, _ = strings.Cut(rules, "\n## ")
	for _, m := range regexp.MustCompile("(?m)^\\| `([^`]+)` \\|").FindAllStringSubmatch(rules, -1) {
		if model.LookupField(m[1]) == nil {
			t.Errorf("the policy reference lists %s, which does not exist", m[1])
		}
	}
}

// Every AMQP property, annotation and metric that the documentation names exists, and the AMQP reference lists every
// property of a subscription.
func TestNamesMatchTheCode(t *testing.T) {
	name := regexp.MustCompile(`\b(posthouse:|x-opt-posthouse-|posthouse_)[a-z_-]*[a-z]`)
	reference := read(t, "deploy/docs/reference/amqp.md")
	_, metrics, _ := strings.Cut(read(t, "deploy/docs/reference/metrics.md"), "## All metrics")
	known := map[string]bool{"posthouse:local": true} // the image's tag
	for _, n := range name.FindAllString(metrics, -1) {
		known[n] = true
	}
	for _, f := range model.LimitFields() {
		known["posthouse:"+f.Name] = true
	}
	isSource := func(p string) bool { return strings.HasSuffix(p, ".go") && !strings.HasSuffix(p, "_test.go") }
	for _, dir := range []string{"cmd", "router", "waypoint"} {
		for file, source := range readAll(t, dir, isSource) {
			for _, n := range name.FindAllString(source, -1) {
				known[n] = true
				if strings.HasSuffix(file, "/storeclient/properties.go") && !strings.Contains(reference, "`"+n+"`") {
					t.Errorf("%s is missing from the AMQP reference", n)
				}
			}
		}
	}
	documents := pages(t)
	documents["the help of a command"] = cluster.CLIReference(t)
	for file, text := range documents {
		for _, n := range name.FindAllString(text, -1) {
			if !known[n] {
				t.Errorf("%s mentions %s, which does not exist", file, n)
			}
		}
	}
}

// Every relative link leads to an existing file and heading, and the index links to every page.
func TestLinksResolveAndTheIndexListsEveryPage(t *testing.T) {
	link := regexp.MustCompile(`\]\(([^):#]*)(?:#([^)]+))?\)`)
	all, indexed := markdown(t, "."), map[string]bool{"README.md": true, "deploy/docs/README.md": true}
	for file, text := range all {
		for _, m := range link.FindAllStringSubmatch(codeBlock.ReplaceAllString(text, ""), -1) {
			target := file
			if m[1] != "" {
				target = path.Join(path.Dir(file), m[1])
			}
			indexed[target] = indexed[target] || file == "deploy/docs/README.md"
			if _, err := os.Stat(filepath.Join(testenv.Root(), target)); err != nil {
				t.Errorf("%s links to %s: %v", file, m[1], err)
			} else if m[2] != "" && !slices.Contains(anchors(all[target]), m[2]) {
				t.Errorf("%s links to the missing heading #%s of %s", file, m[2], target)
			}
		}
	}
	for file := range pages(t) {
		if !indexed[file] {
			t.Errorf("deploy/docs/README.md does not link to %s", file)
		}
	}
}

// The site's search ranks headings far above text, so each of these common queries needs a heading above its answer.
func TestCommonSearchesHaveAHeadingInTheFAQ(t *testing.T) {
	const faq = "deploy/docs/concepts/faq.md"
	headings := strings.ToLower(strings.Join(heading.FindAllString(read(t, faq), -1), "\n"))
	queries := []string{"maximum message size", "consumer lag", "never lose messages", "exactly once", "nack", "high availability"}
	for _, query := range queries {
		if !strings.Contains(headings, query) {
			t.Errorf("no heading of %s contains %q; add one, so that the site's search finds the answer", faq, query)
		}
	}
}

var (
	heading     = regexp.MustCompile(`(?m)^#+ (.*)$`)
	punctuation = regexp.MustCompile(`[^\w -]`)
)

// anchors returns the fragment identifiers that GitHub gives to the headings of a page.
func anchors(page string) (ids []string) {
	for _, m := range heading.FindAllStringSubmatch(codeBlock.ReplaceAllString(page, ""), -1) {
		ids = append(ids, strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-"))
	}
	return ids
}
