//go:build external

package interop

import (
	"context"
	"os/exec"
	"testing"
)

// TestProtonTransactionsMoveMessagesOnlyOnCommit moves messages between two queues with Python Proton, through rollbacks and a commit that fails. The last
// transaction closes its receiver before it commits.
func TestProtonTransactionsMoveMessagesOnlyOnCommit(t *testing.T) {
	needPython(t)
	a, b, _ := sharedNodes(t)
	from, to := unique("queue.requests"), unique("queue.replies")
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	got, err := exec.CommandContext(ctx, python, "testdata/transactions.py", b.AMQP, from, to).CombinedOutput()
	const want = `aborted
committed
received a 0
aborted
received a 0
aborted
received a 1
failed amqp:transaction:rollback
received a 1
received b 0
committed
received A 0
received B 0
`
	if err != nil || string(got) != want {
		t.Fatalf("got %v and:\n%s\nwant:\n%s", err, got, want)
	}
	waitNamedSubscription(t, a, from, "all acknowledged", allAcked(2))
	waitNamedSubscription(t, a, to, "all acknowledged", allAcked(2))
}
