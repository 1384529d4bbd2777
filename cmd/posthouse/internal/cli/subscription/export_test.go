package subscription

import (
	"encoding/base64"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// An export that is piped into an import of the same queue would otherwise read its own output until the queue is full.
func TestExportLeavesOutMessagesThatWerePublishedAfterItBegan(t *testing.T) {
	encoded := (&amqp.Message{Value: "job"}).Append(nil)
	partAt := func(seq uint64) admin.MessagePart {
		return admin.MessagePart{Seq: seq, Size: uint64(len(encoded)), Data: base64.StdEncoding.EncodeToString(encoded)}
	}
	url, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/subscriptions/billing":        admin.Subscription{Name: "billing", LastSeq: 8},
		"GET /v1/subscriptions/billing/export": admin.ExportPage{Parts: []admin.MessagePart{partAt(7), partAt(8), partAt(9)}, Next: 10},
	})
	code, out, stderr := posthouse.Run("subscription", "export", "billing", "--api", url)
	if code != 0 || strings.Count(out, "\n") != 2 {
		t.Errorf("exit %d, want messages 7 and 8: %s%s", code, out, stderr)
	}
}

func TestExportTakesTheEndOfATTLFromTheNode(t *testing.T) {
	stored := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	withTTL := (&amqp.Message{Header: &amqp.Header{TTL: amqp.Some(uint32(60_000))}, Value: "job"}).Append(nil)
	for want, expires := range map[string]*time.Time{"00:00:10Z": new(stored.Add(10 * time.Second)), "00:01:00Z": nil} {
		var out strings.Builder
		err := printExported(admin.MessagePart{Stored: stored, Expires: expires}, withTTL, &out, &out)
		if err != nil || !strings.Contains(out.String(), `"expires":"2027-01-01T`+want) {
			t.Errorf("got %s, %v, want the expiry %s", &out, err, want)
		}
	}
}
