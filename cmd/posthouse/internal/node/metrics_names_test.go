package node

import (
	"bytes"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13MetricsWithoutALoginHaveNoNames(t *testing.T) {
	t.Parallel()
	for setting, wantNames := range map[string]bool{"--log.level=info": false, "--metrics.names=true": true} {
		n := start(t, "--metrics.listen", "127.0.0.1:0", setting)
		connect(t, n) // as the user anonymous
		if code := n.call("POST", admin.PathSubscriptions, `{"name": "dunning", "address": "customers/acme"}`, nil); code != http.StatusOK {
			t.Fatalf("create: %d", code)
		}
		var all bytes.Buffer
		for deadline := time.Now().Add(30 * time.Second); !strings.Contains(all.String(), "dunning"); {
			if time.Now().After(deadline) {
				t.Fatal("the admin listener does not name the subscription")
			}
			all.Reset()
			n.call("GET", admin.PathMetrics, "", &all)
		}

		response, err := http.Get("http://" + n.metricsListener.Addr().String() + admin.PathMetrics)
		if err != nil {
			t.Fatal(err)
		}
		page, err := io.ReadAll(response.Body)
		response.Body.Close()
		if err != nil || !bytes.Contains(page, []byte("\nposthouse_leader_backlog_messages{")) {
			t.Fatalf("with %s, the totals are missing (error: %v):\n%s", setting, err, page)
		}
		for _, name := range []string{`"dunning"`, `"customers/acme"`, `"anonymous"`} {
			if got := bytes.Contains(page, []byte(name)); got != wantNames {
				t.Errorf("with %s, the page without a login has %s: %v, want %v", setting, name, got, wantNames)
			}
		}
	}
}

// A new label must be added either here or to nameLabels, so that no name is served without a login by accident.
func TestG13EveryLabelIsKnownToBePublicOrAName(t *testing.T) {
	t.Parallel()
	public := strings.Fields(`cap cause class db direction group id interface kind member member_zone name node outcome reason
		resource result role severity shard state use version what`)
	for _, row := range metricRows(t, start(t).metrics) {
		cells := strings.Split(strings.ReplaceAll(row, "`", ""), "|")
		for label := range strings.FieldsSeq(cells[2]) {
			if !slices.Contains(public, label) && !slices.Contains(nameLabels, label) {
				t.Errorf("decide whether the label %q of%smay be served without a login", label, cells[1])
			}
		}
	}
}
