package output

import (
	"strings"
	"testing"
)

func TestLongNamesStayDistinctInANarrowColumn(t *testing.T) {
	lines := FittedTable{{Name: "NAME", MinWidth: 12}}.Lines(14, [][]string{
		{"audit-of-everything"}, {"billing-service-invoices"}, {"billing-service-refunds"},
		{"notifications.compute-01.info"}, {"notifications.compute-02.info"},
		{"reports-for-eu-mail-workers"}, {"reports-for-us-mail-workers"},
	})
	wantLines(t, lines, `
NAME
audit-of-ever…
billin…nvoices
billin…refunds
notifi…01.info
notifi…02.info
reports-for-e…
reports-for-u…`)
}

func TestValueWithoutAnUnambiguousAbbreviationStaysWhole(t *testing.T) {
	table := FittedTable{{Name: "NAME", MinWidth: 12, Distinct: true}, {Name: "BACKLOG", Right: true}}
	lines := table.Lines(21, [][]string{
		{"notification-eu-production-sms-worker", "1"},
		{"notification-us-production-sms-worker", "2"},
		{"notification-eu-production-gateway", "3"},
	})
	wantLines(t, lines, `
NAME          BACKLOG
notification-eu-produ
ction-sms-worker
                    1
notification-us-produ
ction-sms-worker
                    2
notif…ateway        3`)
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

func TestTableAlignsDoubleWidthCharactersAndEscapesEveryCell(t *testing.T) {
	var out strings.Builder
	table := NewTable(&out, "a\tb", "")
	table.Row("注文注文", 1)
	table.Row("c\td", "")
	table.Row("short")
	table.Flush()
	wantLines(t, []string{out.String()}, `
a\tb      -
注文注文  1
c\td      -
short
`)
}

// wantLines compares lines with want, which starts with a line break.
func wantLines(t *testing.T, lines []string, want string) {
	t.Helper()
	if got := "\n" + strings.Join(lines, "\n"); got != want {
		t.Errorf("got%s\nwant%s", got, want)
	}
}
