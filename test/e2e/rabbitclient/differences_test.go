package rabbitclient

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// differencesPage has the table of differences. Each cell of a row ends with an HTML comment, which the reader does not see.
// The first names the probe, and the other two are its results at RabbitMQ and at Posthouse.
const differencesPage = "deploy/docs/clients/rabbitmq-differences.md"

var tableRow = regexp.MustCompile(`^\| .+ <!-- (\S+) --> \| .+ <!-- (.+) --> \| .+ <!-- (.+) --> \|$`)

// results are what a probe has observed at the two servers.
type results struct{ rabbitMQ, posthouse string }

func (r results) String() string {
	return fmt.Sprintf("\n  RabbitMQ:  <!-- %s -->\n  Posthouse: <!-- %s -->", r.rabbitMQ, r.posthouse)
}

// readDifferences returns the rows of the manual's table by the names of their probes.
func readDifferences(t *testing.T) map[string]results {
	page, err := os.ReadFile(filepath.Join(testenv.Root(), differencesPage))
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(page), "|---|---|---|\n")
	rows := map[string]results{}
	for line := range strings.SplitSeq(table, "\n") {
		isHeading := strings.HasSuffix(line, "** | | |")
		if !strings.HasPrefix(line, "|") || isHeading {
			continue
		}
		cells := tableRow.FindStringSubmatch(line)
		if cells == nil {
			t.Fatalf("%s: this row lacks the comments with its probe and results:\n%s", differencesPage, line)
		}
		name := cells[1]
		if _, isRepeated := rows[name]; isRepeated || probes[name] == nil {
			t.Fatalf("%s: the probe %s does not exist, or has two rows", differencesPage, name)
		}
		rows[name] = results{rabbitMQ: cells[2], posthouse: cells[3]}
	}
	return rows
}

const rabbitDefinitions = `{
	"vhosts": [{"name": "/"}],
	"users": [{"name": "guest", "password": "guest", "tags": []}],
	"permissions": [{"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}]
}`

// parallelProbes is higher than the number of cores, which limits t.Parallel, because a probe mostly waits.
const parallelProbes = 6

func TestManualListsTheDifferencesFromRabbitMQ(t *testing.T) {
	testenv.SoakOnly(t)
	rows := readDifferences(t)
	rabbitMQ := cluster.StartRabbitMQ(t, cluster.RabbitMQ{Definitions: rabbitDefinitions}).Address
	nodes := cluster.Start(t, cluster.Options{})
	// A new leader flags the messages that the old one may have sent, so no leader may move while the probes run.
	nodes.WaitBalanced(time.Minute)
	posthouse := nodes.Nodes[1].AMQP

	var running sync.WaitGroup
	slots := make(chan struct{}, parallelProbes)
	for name, probe := range probes {
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			t.Run(name, func(t *testing.T) {
				got := results{rabbitMQ: probe(dial(t, rabbitMQ, name)), posthouse: probe(dial(t, posthouse, name))}
				differs := got.rabbitMQ != got.posthouse
				switch row, hasRow := rows[name]; {
				case differs && !hasRow:
					t.Errorf("the servers differ; fix that, or add a row with <!-- %s --> to %s:%v", name, differencesPage, got)
				case !differs && hasRow:
					t.Errorf("the servers no longer differ; remove the row from %s:%v", differencesPage, got)
				case differs && got != row:
					t.Errorf("the results have changed; update the row's text and comments in %s. Got:%v\nThe row has:%v",
						differencesPage, got, row)
				default:
					t.Log(got)
				}
			})
		})
	}
	running.Wait()
}
