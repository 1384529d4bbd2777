package subscription

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestDeadLetters(t *testing.T) {
	at := time.Date(2026, 2, 3, 4, 5, 6, 0, time.Local)
	failed := admin.Subscription{Name: "failed", Owner: "$operator", Messages: 1234, Bytes: 3 << 20, LastSeq: 99, Consumers: 2,
		Dropped: 7, Causes: map[string]uint64{"max-age": 3, "requeued": 4}, Limits: model.Limits{MaxMessages: 5000}}
	messages := admin.Messages{Messages: []admin.Message{
		{Seq: 7, Stored: at, State: "waiting", Text: `body="x"`,
			DeadLetter: &admin.DeadLetter{Reason: "max-deliveries", Address: "orders", Subscription: "billing", Deliveries: 5, Time: at}},
		{Seq: 8, Stored: at, State: "in-flight", Text: `body="y"`,
			DeadLetter: &admin.DeadLetter{Reason: "rejected", Error: "who?", Address: "orders", Subscription: "bill\x1b",
				Deliveries: 1, Time: at}},
		{Seq: 9, Stored: at, State: "waiting", Text: `body="plain"`},
	}}
	const of = "/v1/subscriptions/failed"
	one, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/dead-letters": []admin.DeadLetterQueue{{Address: "failed",
			Subscription: &failed}},
		"GET " + of + "/messages?count=10&owner=%24operator":     messages,
		"GET " + of + "?owner=%24operator":                       failed,
		"GET " + of + "/messages?count=100&owner=%24operator":    messages,
		"POST " + of + "/requeue?dry-run=true&owner=%24operator": admin.RequeueResult{},
		"GET /v1/subscriptions/billing": admin.Subscription{Name: "billing", Messages: 5,
			Limits: model.Limits{MaxMessages: 5, Overflow: model.OverflowReject}},
		"GET /v1/subscriptions/former?owner=%24operator":                       admin.Subscription{Name: "former", LastSeq: 9},
		"GET /v1/subscriptions/former/messages?count=10&owner=%24operator":     admin.Messages{},
		"DELETE /v1/subscriptions/former/messages?owner=%24operator&through=9": admin.DropResult{Name: "former", Messages: 5},
		"POST " + of + "/requeue?owner=%24operator":                            admin.RequeueResult{Requeued: 12, Busy: 1},
		"DELETE " + of + "/messages?dry-run=true&owner=%24operator":            admin.DropResult{Name: "failed", Messages: 1234},
		"DELETE " + of + "/messages?owner=%24operator&through=99":              admin.DropResult{Name: "failed", Messages: 1234},
	})
	two, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/dead-letters": []admin.DeadLetterQueue{{Address: "other"},
			{Address: "failed", Subscription: &failed}},
		"GET " + of + "?owner=%24operator": failed,
		"POST " + of + "/requeue?owner=%24operator": admin.RequeueResult{Requeued: 1,
			Failed: []admin.RequeueFailure{{Seq: 7, Error: "it is gone"}}},
	})
	idle, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/dead-letters":                      []admin.DeadLetterQueue{{Address: "failed", Subscription: &failed}},
		"GET " + of + "?owner=%24operator":          failed,
		"POST " + of + "/requeue?owner=%24operator": admin.RequeueResult{},
	})
	// The owner has one letter, and the pages with other users' letters never end.
	letter := admin.Message{Seq: 7, DeadLetter: &admin.DeadLetter{Subscription: "billing"}}
	shared, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/dead-letters":                                              []admin.DeadLetterQueue{{Address: "failed", Subscription: &failed}},
		"GET /v1/subscriptions/billing":                                     admin.Subscription{Name: "billing", Limits: model.Limits{MaxMessages: 5}},
		"GET " + of + "?owner=%24operator":                                  failed,
		"GET " + of + "/messages?count=1&own=true&owner=%24operator":        admin.Messages{Messages: []admin.Message{letter}},
		"GET " + of + "/messages?count=100&own=true&owner=%24operator":      admin.Messages{Messages: []admin.Message{letter}, Next: 8},
		"GET " + of + "/messages?at=8&count=100&own=true&owner=%24operator": admin.Messages{Next: 8},
		"POST " + of + "/requeue?dry-run=true&owner=%24operator":            admin.RequeueResult{Own: true},
		"POST " + of + "/requeue?owner=%24operator":                         admin.RequeueResult{Own: true, Requeued: 1},
	})
	none, _ := clitest.FakeAPI(t, map[string]any{"GET /v1/dead-letters": []admin.DeadLetterQueue{}})
	for name, test := range map[string]struct {
		url string
		clitest.Invocation
	}{
		"ls": {two, clitest.Invocation{Args: []string{"ls"},
			Want: []string{"MAX-MESSAGES  SIZE  MAX-BYTES  OLDEST  DISCARDED", "other    0        -             0B ",
				"failed   1,234    5,000         3MiB ", " 3          2\n"}}},
		"show": {one, clitest.Invocation{Args: []string{"show"},
			Want: []string{"7  2026-02-03 04:05:06  failed 5 times, subscription billing, address orders\n    body=\"x\"\n8  2026-02-03 04:05:06  rejected (who?), subscription bill\\x1b, address orders  (in flight)\n", "9  2026-02-03 04:05:06\n"}}},
		"none yet": {two, clitest.Invocation{Args: []string{"requeue", "other"}, Want: []string{"other has not received any dead letters"}}},
		"which":    {two, clitest.Invocation{Args: []string{"show"}, Code: exit.Usage, Want: []string{"other, failed"}}},
		"no rule":  {none, clitest.Invocation{Args: []string{"show"}, Code: exit.Failed, Want: []string{"no policy sets dead-letter-address"}}},
		"requeue": {one, clitest.Invocation{Args: []string{"requeue"},
			Want: []string{"requeued 12 dead letters from failed; skipped 1 in flight"}}},
		"preview": {one, clitest.Invocation{Args: []string{"requeue", "--dry-run"}, Code: exit.Failed,
			Want: []string{"cannot move all dead letters: billing has no room for 1 message", `cannot move the dead letters for bill\x1b`}}},
		"own preview": {shared, clitest.Invocation{Args: []string{"requeue", "--dry-run"}, Want: []string{"selects at least 1 dead letter"}}},
		"own count":   {shared, clitest.Invocation{Args: []string{"requeue", "--count", "1", "--yes"}, Want: []string{"requeued 1 dead letter"}}},
		"not all": {two, clitest.Invocation{Args: []string{"requeue", "failed", "--yes"}, Code: exit.Failed,
			Want: []string{"requeued 1 dead letter from",
				"could not requeue 1 dead letter from failed; the first is at sequence number 7: it is gone"}}},
		"no match": {idle, clitest.Invocation{Args: []string{"requeue", "--subscription", "biling", "--yes"}, Code: exit.Failed,
			Want: []string{`failed has no dead letter of subscription "biling"`}}},
		"purge":  {one, clitest.Invocation{Args: []string{"purge", "--yes"}, Want: []string{"dropped 1,234 messages of failed"}}},
		"former": {one, clitest.Invocation{Args: []string{"show", "former"}, Want: []string{"no dead letters found in former"}}},
		"no queue": {one, clitest.Invocation{Args: []string{"purge", "former", "--yes"}, Code: exit.Failed,
			Want: []string{"former is not a dead-letter address; the policy names failed"}}},
		"nowhere": {two, clitest.Invocation{Args: []string{"show", "orders"}, Code: exit.Failed,
			Want: []string{"orders is not a dead-letter address; the policy names other, failed"}}},
		"purge it": {one, clitest.Invocation{Args: []string{"purge"}, Code: exit.Usage, Want: []string{"--yes"}}},
	} {
		t.Run(name, func(t *testing.T) { test.Check(t, posthouse, "dlq", "--api", test.url) })
	}
}
