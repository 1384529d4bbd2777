package cli

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestDeadLetters(t *testing.T) {
	at := time.Date(2026, 2, 3, 4, 5, 6, 0, time.Local)
	failed := admin.Subscription{Name: "failed", Owner: "$operator", Messages: 1234, Bytes: 3 << 20, Head: 99, Consumers: 2,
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
	one, _ := fakeAPI(t, map[string]any{
		"GET /v1/dead-letters": []admin.DeadLetterQueue{{Address: "failed",
			Subscription: &failed}},
		"GET " + of + "/messages?count=10&owner=%24operator":                   messages,
		"GET " + of + "?owner=%24operator":                                     failed,
		"GET " + of + "/messages?count=100&owner=%24operator":                  messages,
		"GET /v1/subscriptions/former?owner=%24operator":                       admin.Subscription{Name: "former", Head: 9},
		"GET /v1/subscriptions/former/messages?count=10&owner=%24operator":     admin.Messages{},
		"DELETE /v1/subscriptions/former/messages?owner=%24operator&through=9": admin.DropResult{Name: "former", Messages: 5},
		"POST " + of + "/requeue?owner=%24operator":                            admin.RequeueResult{Requeued: 12, Busy: 1},
		"DELETE " + of + "/messages?dry-run=true&owner=%24operator":            admin.DropResult{Name: "failed", Messages: 1234},
		"DELETE " + of + "/messages?owner=%24operator&through=99":              admin.DropResult{Name: "failed", Messages: 1234},
	})
	two, _ := fakeAPI(t, map[string]any{
		"GET /v1/dead-letters": []admin.DeadLetterQueue{{Address: "other"},
			{Address: "failed", Subscription: &failed}},
		"GET " + of + "?owner=%24operator": failed,
		"POST " + of + "/requeue?owner=%24operator": admin.RequeueResult{Requeued: 1,
			Failed: []admin.RequeueFailure{{Seq: 7, Error: "it is gone"}}},
	})
	idle, _ := fakeAPI(t, map[string]any{
		"GET /v1/dead-letters":                      []admin.DeadLetterQueue{{Address: "failed", Subscription: &failed}},
		"GET " + of + "?owner=%24operator":          failed,
		"POST " + of + "/requeue?owner=%24operator": admin.RequeueResult{},
	})
	none, _ := fakeAPI(t, map[string]any{"GET /v1/dead-letters": []admin.DeadLetterQueue{}})
	for name, test := range map[string]struct {
		url string
		invocation
	}{
		"ls": {two, invocation{[]string{"ls"}, 0,
			[]string{"other    0         -      0B ", "failed   1,234     5,000  3MiB ", " 3        2\n"}}},
		"show": {one, invocation{[]string{"show"}, 0,
			[]string{"7  2026-02-03 04:05:06  failed 5 times, subscription billing, address orders\n    body=\"x\"\n8  2026-02-03 04:05:06  rejected (who?), subscription bill\\x1b, address orders  (in flight)\n", "9  2026-02-03 04:05:06\n"}}},
		"none yet": {two, invocation{[]string{"requeue", "other"}, 0, []string{"other has not received any dead letters"}}},
		"which":    {two, invocation{[]string{"show"}, ExitUsage, []string{"other, failed"}}},
		"no rule":  {none, invocation{[]string{"show"}, ExitFailed, []string{"no policy sets dead-letter-address"}}},
		"requeue":  {one, invocation{[]string{"requeue"}, 0, []string{"requeued 12 dead letters from failed; skipped 1 in flight"}}},
		"not all": {two, invocation{[]string{"requeue", "failed", "--yes"}, ExitFailed,
			[]string{"requeued 1 dead letter from", "could not requeue 1 dead letter from failed; the first is at position 7: it is gone"}}},
		"no match": {idle, invocation{[]string{"requeue", "--subscription", "biling", "--yes"}, ExitFailed,
			[]string{`failed has no dead letter of subscription "biling"`}}},
		"purge":  {one, invocation{[]string{"purge", "--yes"}, 0, []string{"dropped 1,234 messages of failed"}}},
		"former": {one, invocation{[]string{"show", "former"}, 0, []string{"no dead letters found in former"}}},
		"no queue": {one, invocation{[]string{"purge", "former", "--yes"}, ExitFailed,
			[]string{"former is not a dead-letter address; the policy names failed"}}},
		"nowhere": {two, invocation{[]string{"show", "orders"}, ExitFailed,
			[]string{"orders is not a dead-letter address; the policy names other, failed"}}},
		"purge it": {one, invocation{[]string{"purge"}, ExitUsage, []string{"--yes"}}},
	} {
		t.Run(name, func(t *testing.T) { test.check(t, "dlq", "--api", test.url) })
	}
}
