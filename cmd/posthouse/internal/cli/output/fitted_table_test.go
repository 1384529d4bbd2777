package output

import (
	"strings"
	"testing"
)

func TestLongNamesStayDistinctInANarrowColumn(t *testing.T) {
	lines := FittedTable{{Name: "NAME", MinWidth: 12}}.Lines(14, [][]string{
		{"notifications.eu.compute-host-01"}, {"notifications.eu.compute-host-02"}, {"notifications.us.compute-host-01"},
		{"billing-service-invoices"}, {"billing-service-refunds"}, {"audit-of-everything"},
	})
	want := "NAME …eu.co…host-01 …eu.co…host-02 …us.co…host-01 billi…invoices billin…refunds audit-of-ever…"
	if got := strings.Join(lines, " "); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestRowContinuesOnTheNextLineAfterAWholeCell(t *testing.T) {
	table := FittedTable{{Name: "NAME", MinWidth: 12, Distinct: true}, {Name: "BACKLOG", Right: true}}
	lines := table.Lines(21, [][]string{
		{"audit-of-everything", "12"},
		{"notification-eu-production-sms-worker", "1"},
		{"notification-eu-production-web-worker", "2"},
	})
	// Both names can be abbreviated around the part that differs.
	wantLines(t, lines, `
NAME          BACKLOG
audit-of-ev…       12
n…sms-worker        1
n…web-worker        2`)

	lines = table.Lines(21, [][]string{
		{"notification-eu-production-sms-worker", "1"},
		{"notification-eu-production-web-worker", "2"},
		{"notification-us-production-sms-worker", "3"},
	})
	// Now the names differ in two places, and an abbreviation can show only the first.
	wantLines(t, lines, `
NAME          BACKLOG
notification-eu-produ
ction-sms-worker
                    1
notification-eu-produ
ction-web-worker
                    2
…us-p…worker        3`)
}

func TestDoubleWidthCharactersTakeTwoColumns(t *testing.T) {
	lines := FittedTable{{Name: "NAME", MinWidth: 8}, {Name: "BACKLOG", Right: true}}.Lines(19, [][]string{
		{"注文", "1"}, {"請求書の送信サービス", "2"}, {"通知サービスの東京", "3"}, {"通知サービスの大阪", "4"},
	})
	wantLines(t, lines, `
NAME        BACKLOG
注文              1
請求書の…         2
通知…東京         3
通知…大阪         4`)
}

// wantLines compares lines with want, which starts with a line break.
func wantLines(t *testing.T, lines []string, want string) {
	t.Helper()
	if got := "\n" + strings.Join(lines, "\n"); got != want {
		t.Errorf("got%s\nwant%s", got, want)
	}
}
