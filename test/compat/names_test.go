package compat

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/goccy/go-yaml"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage/protocol"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// currentNames lists the names that users depend on, each after a word for its kind. It takes most from the generated
// reference pages, which other tests compare with the code.
func currentNames(t *testing.T) []string {
	reference := func(file string) string { return readFile(t, testenv.Root(), "deploy/docs/reference", file) }
	names := slices.Concat(apiNames(t, reference("openapi.yaml")), commandNames(cluster.CLIReference(t)), clientNames(t))
	row := regexp.MustCompile("(?m)^\\| `([^`]+)` \\|([^|]*)")
	for _, m := range row.FindAllStringSubmatch(reference("configuration.md"), -1) {
		names = append(names, "setting "+m[1])
	}
	_, metrics, _ := strings.Cut(reference("metrics.md"), "## All metrics")
	for _, m := range row.FindAllStringSubmatch(metrics, -1) {
		names = append(names, "metric "+m[1])
		for label := range strings.FieldsSeq(m[2]) {
			names = append(names, fmt.Sprintf("metric %s{%s}", m[1], strings.Trim(label, "`")))
		}
	}
	betweenNodes := regexp.MustCompile(`^posthouse:(forward|formation|protocol)`) // the protocol version covers these
	for _, name := range regexp.MustCompile(`(posthouse:|x-opt-posthouse-)[a-z-]+`).FindAllString(reference("amqp.md"), -1) {
		if !betweenNodes.MatchString(name) {
			names = append(names, "amqp "+name)
		}
	}
	for _, field := range model.Fields() {
		names = append(names, "policy "+field.Name)
	}
	for version := protocol.Supported().Min; version <= protocol.Version; version++ {
		names = append(names, fmt.Sprint("protocol ", version))
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// apiNames returns the operations of an OpenAPI document, their parameters, and the fields of its schemas.
func apiNames(t *testing.T, document string) (names []string) {
	var api struct {
		Paths      map[string]map[string]struct{ Parameters []struct{ Name string } }
		Components struct {
			Schemas map[string]struct{ Properties map[string]any }
		}
	}
	noError(t, yaml.Unmarshal([]byte(document), &api))
	for path, operations := range api.Paths {
		for method, operation := range operations {
			name := fmt.Sprintf("api %s %s", strings.ToUpper(method), path)
			names = append(names, name)
			for _, parameter := range operation.Parameters {
				names = append(names, name+" "+parameter.Name)
			}
		}
	}
	for name, schema := range api.Components.Schemas {
		for field := range schema.Properties {
			names = append(names, fmt.Sprintf("field %s.%s", name, field))
		}
	}
	return names
}

// commandNames returns the commands of the CLI reference, and their flags.
func commandNames(page string) (names []string) {
	flag := regexp.MustCompile(`(?m)^  (?:-\w,|   ) (--[\w.-]+)`)
	for _, section := range strings.Split(page, "\n## ")[1:] {
		command, help, _ := strings.Cut(section, "\n")
		names = append(names, "command "+command)
		for _, m := range flag.FindAllStringSubmatch(help, -1) {
			if m[1] != "--help" {
				names = append(names, fmt.Sprintf("command %s %s", command, m[1]))
			}
		}
	}
	return names
}

// The file makes every new or removed name show in a diff.
func TestNamesReference(t *testing.T) {
	testenv.Golden(t, "test/compat/names.txt", strings.Join(currentNames(t), "\n")+"\n")
}
