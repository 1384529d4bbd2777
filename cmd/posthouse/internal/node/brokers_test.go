package node

import (
	"bytes"
	"html"
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// A restored or recovered copy of a cluster leaves the original's brokers alone, and says so.
func TestCopyOfAClusterHasItsBrokerRulesDisabled(t *testing.T) {
	t.Parallel()
	ctx, log := t.Context(), slog.New(slog.DiscardHandler)
	fatal := func(message string, err error) { t.Errorf("%s: %v", message, err) }
	check := func(t *testing.T, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	original := testConfig(t)
	var saved bytes.Buffer
	t.Run("original", func(t *testing.T) {
		n := startConfig(t, original)
		n.apply(`
brokers: [{name: old, urls: ["amqp://127.0.0.1:1"]}]
broker-rules:
  - {name: legacy, broker: old, mode: in, address: orders}
  - {name: spare, broker: old, mode: in, address: jobs, disabled: true}`, false)
		var overview bytes.Buffer
		n.call(http.MethodGet, admin.PathConsole, "", &overview)
		if !strings.Contains(html.UnescapeString(overview.String()), `"spare" of broker "old" is disabled`) {
			t.Errorf("the console's overview does not name the disabled rule:\n%s", &overview)
		}
		stream, err := n.client().Backup(ctx)
		check(t, err)
		defer stream.Close()
		_, err = saved.ReadFrom(stream)
		check(t, err)
	})

	wantDisabled := func(t *testing.T, cfg *config.Config, report waypoint.RecoveryReport) {
		if text := strings.Join(report.Lines(), "\n"); !strings.Contains(text, "rule enable legacy`; disabled already: spare") {
			t.Errorf("the report does not name the rules: %s", text)
		}
		n := startConfig(t, cfg)
		for loaded := false; !loaded; { // the rule must not be enabled at any time
			list, err := n.client().Brokers(ctx)
			check(t, err)
			for _, rule := range list.Rules {
				if !rule.Disabled {
					t.Fatalf("the rule %s is enabled", rule.Name)
				}
			}
			loaded = len(list.Rules) == 2 && n.client().Ready(ctx) == nil
		}
	}
	t.Run("restored", func(t *testing.T) {
		cfg := testConfig(t)
		r, err := backup.NewReader(&saved)
		check(t, err)
		report, err := Restore(ctx, cfg, r, func(int) {}, log, fatal)
		check(t, err)
		wantDisabled(t, cfg, report)
	})
	t.Run("recovered", func(t *testing.T) {
		recovery := Recovery{Config: original, Log: log, Fatal: fatal, Progress: func(string, int64, int64) {}}
		preview, err := recovery.Preview(ctx)
		check(t, err)
		report, err := recovery.Run(ctx, preview)
		check(t, err)
		wantDisabled(t, original, report)
	})
}
