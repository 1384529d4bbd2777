package posthousetest

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"runtime"
	"runtime/metrics"
	"strings"
	"testing"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"
	"go.uber.org/goleak"

	"github.com/posthouse/posthouse/waypoint/client"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestParallelNodesKeepTheirOwnMessages(t *testing.T) {
	for _, name := range []string{"a", "b", "c"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := Start(t, &Options{Policy: "policies: [{pattern: jobs, type: queue}]"}).Client
			if err := c.Publish(t.Context(), "jobs", client.Message{Subject: name}); err != nil {
				t.Fatal(err)
			}
			var got string
			err := c.Consume(t.Context(), client.Subscription{Address: "jobs", Queue: true, StopAfter: 1}, func(d *client.Delivery) error {
				got = d.Subject
				return nil
			})
			if err != nil || got != name {
				t.Errorf("got the message %q, error %v", got, err)
			}
		})
	}
}

// Only the fastest start counts, because the machine may be busy.
func TestNodeStartsWithinASecond(t *testing.T) {
	for range 10 {
		began := time.Now()
		Start(t, nil)
		elapsed := time.Since(began)
		t.Log("started in", elapsed)
		if elapsed < time.Second {
			return
		}
	}
	t.Error("every start took a second or more")
}

func TestNodeIgnoresTheEnvironmentAndLeavesNothingBehind(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("TMPDIR", dir)
	for _, name := range []string{"CONFIG", "MEMORY", "URL", "API"} {
		t.Setenv("POSTHOUSE_"+name, "invalid")
	}
	before := processSettings()
	var n *Node
	if !t.Run("with a node", func(t *testing.T) { n = Start(t, nil) }) {
		return
	}
	if after := processSettings(); after != before {
		t.Errorf("the process's settings changed from %s to %s", before, after)
	}
	if n.Admin.Ready(t.Context()) == nil {
		t.Error("the node still runs")
	}
	if files, err := os.ReadDir(dir); err != nil || len(files) > 0 {
		t.Errorf("the node left %v, error %v", files, err)
	}
}

func processSettings() string {
	runtime.GC() // serve tunes the collector after each collection
	samples := []metrics.Sample{{Name: "/gc/gogc:percent"}, {Name: "/gc/gomemlimit:bytes"}}
	metrics.Read(samples)
	return fmt.Sprintf("%v, logger %p", samples, slog.Default())
}

func TestApplicationKeepsItsOwnHumaErrors(t *testing.T) {
	ctx := humago.NewContext(&huma.Operation{}, httptest.NewRequest(http.MethodGet, "/", nil), httptest.NewRecorder())
	if got := huma.NewErrorWithContext(ctx, http.StatusNotFound, "no such order").GetStatus(); got != http.StatusNotFound {
		t.Errorf("the status is %d, want 404", got)
	}
}

func TestInvalidPolicyNamesItsPosition(t *testing.T) {
	_, err := start(t, &Options{Policy: "policies: [{pattern: jobs, type: qeue}]"})
	if err == nil || !strings.Contains(err.Error(), "Options.Policy:1:") {
		t.Errorf("got the error %v", err)
	}
}
