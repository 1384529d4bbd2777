package operations

import (
	"errors"
	"math"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func messageWithID(id any) []byte {
	return (&amqp.Message{Properties: &amqp.Properties{MessageID: id}, Value: "body"}).Append(nil)
}

// printedID returns a message-id as it appears in admin.Message.Text.
func printedID(id any) string {
	_, rest, _ := strings.Cut(transcript.Message(messageWithID(id), peekLineBytes).String(), "message-id=")
	printed, _, _ := strings.Cut(rest, "}")
	return printed
}

func searchFinds(t *testing.T, expression, text string, id any) bool {
	t.Helper()
	expression, searchErr := searchSelector(expression, text)
	parsed, parseErr := selector.Parse(expression)
	var sections amqp.Sections
	if err := errors.Join(searchErr, parseErr, sections.Scan(messageWithID(id))); err != nil {
		t.Fatal(err)
	}
	return parsed.Match(&sections)
}

func TestPrintedMessageIDSelectsOnlyItsMessage(t *testing.T) {
	ids := []any{
		"order-7", "order-70", "ID:AMQP_ULONG:7", "x' OR 'a' = 'a", "two\n\"lines\"", "0xzz",
		uint64(0), uint64(7), uint64(math.MaxUint64), amqp.UUID{0xab, 1}, []byte{0xab, 0, 0xff},
	}
	for i, wanted := range ids {
		for j, id := range ids {
			if got := searchFinds(t, "", printedID(wanted), id); got != (i == j) {
				t.Errorf("a search for %s finds %#v: %v", printedID(wanted), id, got)
			}
		}
	}
	const either = "color = 'red' OR color IS NULL"
	if !searchFinds(t, either, "a", "a") || searchFinds(t, either, "a", "b") || searchFinds(t, "color = 'red'", "a", "a") {
		t.Error("a message must match both the selector and the ID")
	}
}

func TestTruncatedMessageIDIsRefused(t *testing.T) {
	for _, id := range []any{strings.Repeat("x", 300), make([]byte, 40)} {
		if _, err := searchSelector("", printedID(id)); !errors.Is(err, admin.ErrInvalid) {
			t.Errorf("%s: got %v, want a refusal", printedID(id), err)
		}
	}
}
