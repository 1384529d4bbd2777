package account

import (
	"strings"
	"testing"
)

func TestG15ClaimIsGrantedOnlyWithinCapShareAndBound(t *testing.T) {
	for _, test := range []struct {
		name  string
		claim Claim
		want  Verdict
	}{
		{"no limits", Claim{User: "bob", Amount: Unlimited, Held: 5, Total: 5}, Granted},
		{"up to the cap", Claim{User: "bob", Amount: 1, Held: 4, Total: 4, Cap: 5}, Granted},
		{"past the cap", Claim{User: "bob", Amount: 1, Held: 5, Total: 5, Cap: 5}, OverCap},
		{"a sum that overflows", Claim{User: "bob", Amount: Unlimited, Held: 2, Total: 2, Cap: 5}, OverCap},
		{"up to nine tenths", Claim{User: "bob", Amount: 1, Held: 89, Total: 89, Bound: 100}, Granted},
		{"the majority in the last tenth", Claim{User: "bob", Amount: 1, Held: 51, Total: 90, Bound: 100}, OverShare},
		{"everything at once", Claim{User: "bob", Amount: 100, Bound: 100}, OverShare},
		{"a minority in the last tenth", Claim{User: "alice", Amount: 1, Held: 9, Total: 99, Bound: 100}, Granted},
		{"without logins", Claim{Amount: 1, Held: 99, Total: 99, Bound: 100}, Granted},
		{"past the bound", Claim{User: "alice", Amount: 1, Total: 100, Bound: 100}, OverBound},
	} {
		if got := test.claim.Verdict(); got != test.want {
			t.Errorf("%s: verdict %d, want %d", test.name, got, test.want)
		}
	}
}

func TestG15LedgerKeepsTheLastTenth(t *testing.T) {
	ledger := NewLedger(Amounts{Links: 20}, func(string) Amounts { return Amounts{} })
	bob := ledger.Account("bob")
	if err := bob.Take(Links, 18); err != nil {
		t.Fatal(err)
	}
	if err := bob.Take(Links, 1); err == nil || !strings.Contains(err.Error(), "amqp.max-node-links") {
		t.Fatalf("bob's 19th link: %v, want a refusal that names the setting", err)
	}
	if err := ledger.Account("alice").Take(Links, 2); err != nil {
		t.Fatal(err)
	}
	bob.Release(Links, 3)
	if err := bob.Take(Links, 1); err != nil {
		t.Fatal(err)
	}
}
