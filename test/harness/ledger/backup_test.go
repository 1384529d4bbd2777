package ledger

import (
	"strings"
	"testing"
)

func TestRestoredLedgerExpectsWhatTheBackupMustHold(t *testing.T) {
	for name, test := range map[string]struct {
		restored []string
		want     string // part of the only violation; empty for none
	}{
		"required messages":          {[]string{"p/2"}, ""},
		"later messages":             {[]string{"p/2", "p/3", "p/4"}, ""},
		"received after the backup":  {nil, "LOST 1 accepted"},
		"acknowledged before it":     {[]string{"p/0", "p/2"}, "after its acknowledgement was committed"},
		"refused after the backup":   {[]string{"p/2", "p/5"}, "which was refused"},
		"received during the backup": {[]string{"p/1", "p/2"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			l := New()
			p, s := l.Publisher("p", "a"), l.Subscriber("s", "a")
			send(p, Accepted, Accepted, Accepted)
			pending, _ := p.Send()
			receive(s, "p/0")
			s.AckCommitted("p/0")
			b := l.BeginBackup()
			p.Settle(pending, Accepted)
			receive(s, "p/1")
			s.AckCommitted("p/1")
			b.End()
			send(p, Accepted, Refused)
			receive(s, "p/2")

			restored, subscribers := b.Restore()
			for _, id := range test.restored {
				subscribers["s"].Received(Delivery{ID: id, Redelivered: true, Link: 1})
			}
			got := restored.Verify().Violations
			if (test.want == "" && len(got) > 0) || (test.want != "" && (len(got) != 1 || !strings.Contains(got[0], test.want))) {
				t.Errorf("got violations %q, want %q", got, test.want)
			}
		})
	}
}
