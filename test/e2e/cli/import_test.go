//go:build e2e

package cli

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestImportReproducesTheExportedMessages imports messages that are easy to damage, and compares a new export with them.
// The first attempt fails because the queue does not exist. The second stops at a message that is too large for the queue, and
// the third continues as the error advises.
func TestImportReproducesTheExportedMessages(t *testing.T) {
	t.Parallel()
	node := shared.For(t).Nodes[0]
	queue := unique("jobs")

	withID := func(id any) *amqp.Properties { return &amqp.Properties{MessageID: id, Subject: "job"} }
	header := amqp.DefaultHeader()
	header.Priority = 7
	messages := []amqp.Message{
		{Header: &header, Properties: withID(uint64(1)), Value: amqp.Map{{Key: amqp.Symbol("size"), Value: int16(3)}}},
		{Properties: withID(uint64(1)), Value: "another message with the same ID"},
		{Properties: withID("large"), Data: [][]byte{bytes.Repeat([]byte{0xff, 0}, 1<<20)}},
		{Properties: withID("large"), ApplicationProperties: amqp.Map{{Key: "kind", Value: amqp.Symbol("empty")}}},
		{Value: "a message without an ID"},
		{Value: "a message without an ID"},
	}
	var export bytes.Buffer
	for _, m := range messages {
		// The node removes its own annotations, which an exported dead letter has.
		m.MessageAnnotations = amqp.Map{{Key: amqp.Symbol("x-opt-posthouse-dead-letter"), Value: amqp.Map{}}}
		_ = json.NewEncoder(&export).Encode(map[string]any{"encoded": m.Append(nil)})
	}
	file := filepath.Join(t.TempDir(), "jobs.jsonl")
	if err := os.WriteFile(file, export.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}

	wantFailure(t, node, 1, []string{"nothing was imported", "posthouse queue create " + queue}, "pub", queue, "--import", file)
	run(t, node, "queue", "create", queue, "--max-bytes", "1MiB")
	wantFailure(t, node, 3, []string{"line 3: ", "larger than the max-bytes", "Imported 2 messages", "rerun with --from 3"},
		"pub", queue, "--import", file, "--window", "1")
	run(t, node, "queue", "set", queue, "--max-bytes", "10MiB")
	run(t, node, "pub", queue, "--import", file, "--from", "3", "--output", "json")

	var stored []amqp.Sections
	for line := range strings.Lines(run(t, node, "queue", "export", queue)) {
		var exported struct{ Encoded []byte }
		decode(t, line, &exported)
		var sections amqp.Sections
		if err := sections.Scan(exported.Encoded); err != nil {
			t.Fatal(err)
		}
		stored = append(stored, sections)
	}
	if len(stored) != len(messages) {
		t.Fatalf("the queue has %d messages, want %d", len(stored), len(messages))
	}
	for i, m := range messages {
		got := append(bytes.Clone(stored[i].Bytes(amqp.SectionHeader)), stored[i].Tail()...)
		if want := m.Append(nil); !bytes.Equal(got, want) || bytes.Contains(stored[i].Payload(), []byte(amqp.ReservedPrefix)) {
			t.Errorf("message %d is %.200x, want %.200x", i+1, stored[i].Payload(), want)
		}
	}
}

func TestExportPagesAreBoundedByBytesAndGiveTheExpiry(t *testing.T) {
	t.Parallel()
	node := shared.For(t).Nodes[0]
	queue := unique("jobs")
	run(t, node, "pub", "/queues/"+queue, "job", "--count", "5000", "--ttl", "1h")
	page, err := node.API().Export(t.Context(), admin.ExportRequest{Name: queue})
	if err != nil || len(page.Parts) <= 100 || page.Next == 0 {
		t.Errorf("the first page has %d of 5,000 messages: %v", len(page.Parts), err)
	}
	lines := slices.Collect(strings.Lines(run(t, node, "queue", "export", queue)))
	var last struct{ Time, Expires time.Time }
	if decode(t, lines[len(lines)-1], &last); len(lines) != 5000 || last.Expires.Sub(last.Time) != time.Hour {
		t.Errorf("exported %d messages, and the last has %+v", len(lines), last)
	}
}

func TestImportFailsIfAcceptedMessagesAreNotStored(t *testing.T) {
	t.Parallel()
	node := shared.For(t).Nodes[0]
	var export bytes.Buffer
	for _, region := range []string{"eu", "us", "us"} {
		m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "region", Value: region}}, Value: "order"}
		_ = json.NewEncoder(&export).Encode(map[string]any{"encoded": m.Append(nil)})
	}
	file := filepath.Join(t.TempDir(), "orders.jsonl")
	if err := os.WriteFile(file, export.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}

	queue := unique("jobs")
	run(t, node, "queue", "create", queue, "--max-messages", "2", "--overflow", "suspend")
	wantFailure(t, node, 3, []string{"keep the originals", "dropped 1 message during the import"}, "pub", "/queues/"+queue, "--import", file)
	wantFailure(t, node, 1, []string{"nothing was imported", "drops every new message"}, "pub", queue, "--import", file)

	topic := unique("orders")
	run(t, node, "subscription", "create", unique("europe"), topic, "--selector", "region = 'eu'")
	wantFailure(t, node, 3, []string{"keep the originals", "stored only 1 of 3"}, "pub", topic, "--import", file)
	run(t, node, "subscription", "create", unique("america"), topic, "--selector", "region = 'us'")
	run(t, node, "pub", topic, "--import", file)
}

func TestImportFailsIfMessagesHaveExpired(t *testing.T) {
	t.Parallel()
	node := shared.For(t).Nodes[0]
	var export bytes.Buffer
	// The last time is from a monotonic clock, as oslo.messaging sends it, and does not count.
	for _, expiry := range []time.Time{time.Now().Add(-time.Hour), time.Now().Add(time.Hour), time.UnixMilli(3_600_000)} {
		properties := amqp.Properties{AbsoluteExpiryTime: amqp.Some(expiry.UnixMilli())}
		m := amqp.Message{Properties: &properties, Value: "order"}
		_ = json.NewEncoder(&export).Encode(map[string]any{"encoded": m.Append(nil)})
	}
	file := filepath.Join(t.TempDir(), "orders.jsonl")
	if err := os.WriteFile(file, export.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}
	queue := unique("jobs")
	run(t, node, "queue", "create", queue)
	wantFailure(t, node, 3, []string{"keep the originals", "absolute-expiry-time of 1 message has passed"}, "pub", queue, "--import", file)
}
