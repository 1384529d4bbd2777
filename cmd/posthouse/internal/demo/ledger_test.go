package demo

import (
	"errors"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/client"
)

func TestLedgerFindsBrokenGuarantees(t *testing.T) {
	for name, test := range map[string]struct {
		delivered string
		want      totals
	}{
		"correct":    {"a/0 a/1", totals{delivered: 2}},
		"unknown":    {"a/0 a/1 a/3", totals{delivered: 3, unknownDelivered: 1}},
		"lost":       {"a/1", totals{delivered: 1, lost: 1}},
		"duplicated": {"a/0 a/1 a/1", totals{delivered: 2, duplicated: 1}},
		"reordered":  {"a/1 a/0", totals{delivered: 2, reordered: 1}},
		"unexpected": {"a/0 a/1 a/2 b/0", totals{delivered: 3, unexpected: 2}},
	} {
		l := newLedger()
		for seq, outcome := range []error{nil, nil, errors.New("rejected"), client.ErrOutcomeUnknown} {
			l.settle(l.send("a", seq), outcome)
		}
		for _, id := range strings.Fields(test.delivered) {
			l.deliver(id)
		}
		want := test.want
		want.sent, want.accepted, want.rejected, want.unknown = 4, 2, 1, 1
		if got := l.totals(); got != want || got.ok() != (name == "correct" || name == "unknown") {
			t.Errorf("%s: got %+v (ok: %t), want %+v", name, got, got.ok(), want)
		}
	}
}
