package cli

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestDeadLetters(t *testing.T) {
	at := time.Date(2026, 2, 3, 4, 5, 6, 0, time.Local)
	graves := admin.Subscription{Name: "graves", Owner: "$operator", Messages: 1234, Bytes: 3 << 20, Head: 99, Consumers: 2, Dropped: 7, Limits: admin.Limits{MaxMessages: 5000}}
	messages := admin.Messages{Messages: []admin.Message{
		{Seq: 7, Stored: at, State: "waiting", Text: `body="x"`, DeadLetter: &admin.DeadLetter{Reason: "max-deliveries", Address: "orders", Subscription: "billing", Deliveries: 5, Time: at}},
		{Seq: 8, Stored: at, State: "in-flight", Text: `body="y"`, DeadLetter: &admin.DeadLetter{Reason: "rejected", Error: "who?", Address: "orders", Subscription: "bill\x1b", Deliveries: 1, Time: at}},
		{Seq: 9, Stored: at, State: "waiting", Text: `body="plain"`},
	}}
	const of = "/v1/subscriptions/graves"
	one, _ := fakeAPI(t, map[string]any{
		"GET /v1/dead-letters":                                               []admin.DeadLetterQueue{{Address: "graves", Subscription: &graves}},
		"GET " + of + "/messages?count=10&owner=%24operator":                 messages,
		"GET " + of + "?owner=%24operator":                                   graves,
		"GET /v1/subscriptions/tomb?owner=%24operator":                       admin.Subscription{Name: "tomb", Head: 9},
		"GET /v1/subscriptions/tomb/messages?count=10&owner=%24operator":     admin.Messages{},
		"DELETE /v1/subscriptions/tomb/messages?owner=%24operator&through=9": admin.DropResult{Name: "tomb", Messages: 5},
		"POST " + of + "/requeue?owner=%24operator":                          admin.RequeueResult{Requeued: 12, Busy: 1},
		"DELETE " + of + "/messages?owner=%24operator&through=99":            admin.DropResult{Name: "graves", Messages: 1234},
	})
	two, _ := fakeAPI(t, map[string]any{
		"GET /v1/dead-letters":                      []admin.DeadLetterQueue{{Address: "crypt"}, {Address: "graves", Subscription: &graves}},
		"GET " + of + "?owner=%24operator":          graves,
		"POST " + of + "/requeue?owner=%24operator": admin.RequeueResult{Requeued: 1, Failed: []admin.RequeueFailure{{Seq: 7, Error: "it is gone"}}},
	})
	none, _ := fakeAPI(t, map[string]any{"GET /v1/dead-letters": []admin.DeadLetterQueue{}})
	for name, test := range map[string]struct {
		url string
		invocation
	}{
		"ls":       {two, invocation{[]string{"ls"}, 0, []string{"crypt    0         -      0B ", "graves   1_234     5_000  3MiB ", " 2\n"}}},
		"show":     {one, invocation{[]string{"show"}, 0, []string{"7  2026-02-03 04:05:06  failed 5 times by billing, from orders\n    body=\"x\"\n8  2026-02-03 04:05:06  rejected (who?) by bill\\x1b, from orders  (in flight)\n", "9  2026-02-03 04:05:06\n"}}},
		"none yet": {two, invocation{[]string{"requeue", "crypt"}, 0, []string{"crypt has had no dead letter yet"}}},
		"which":    {two, invocation{[]string{"show"}, ExitUsage, []string{"crypt, graves"}}},
		"no rule":  {none, invocation{[]string{"show"}, ExitFailed, []string{"no policy has dead letters"}}},
		"requeue":  {one, invocation{[]string{"requeue"}, 0, []string{"sent 12 dead letters back from graves; somebody is receiving 1"}}},
		"not all":  {two, invocation{[]string{"requeue", "graves"}, ExitFailed, []string{"sent 1 dead letters back", "1 stay at graves; the first, 7: it is gone"}}},
		"purge":    {one, invocation{[]string{"purge", "--yes"}, 0, []string{"gave up 1_234 messages of graves"}}},
		"former":   {one, invocation{[]string{"show", "tomb"}, 0, []string{"tomb has no dead letter there"}}},
		"no queue": {one, invocation{[]string{"purge", "tomb", "--yes"}, ExitFailed, []string{"no dead letters go to tomb; they go to graves"}}},
		"nowhere":  {two, invocation{[]string{"show", "orders"}, ExitFailed, []string{"no dead letters go to orders; they go to crypt, graves"}}},
		"purge it": {one, invocation{[]string{"purge"}, ExitUsage, []string{"--yes"}}},
	} {
		t.Run(name, func(t *testing.T) { test.try(t, "dlq", "--api", test.url) })
	}
}
