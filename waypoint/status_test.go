package waypoint

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
)

func TestConditionNamesTheOwnerOfASubscriptionAndCallsAQueueAQueue(t *testing.T) {
	billing := leader.NamedSubscription{Name: "billing", Owner: "alice"}
	jobs := leader.NamedSubscription{Name: "jobs", Owner: admin.QueueOwner}
	for want, subs := range map[string][]leader.NamedSubscription{
		`the subscription "billing" of user "alice" has reached a limit`:                       {billing},
		`the queue "jobs" has reached a limit`:                                                 {jobs},
		`2 backlogs, such as the subscription "billing" of user "alice", have reached a limit`: {jobs, billing},
	} {
		if got := subscriptionsCondition(admin.Rejecting, subs, "reached a limit").Message; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
