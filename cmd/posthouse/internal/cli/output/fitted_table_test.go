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
