package subscription

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestSubscriptionOperations(t *testing.T) {
	stored := time.Date(2026, 2, 3, 4, 5, 6, 0, time.Local)
	out := clitest.FreezeTime(t).Add(-5 * time.Minute)
	messages := []admin.Message{{Seq: 7, Stored: stored, Size: 2048, State: "in-flight", Since: &out, Failures: 4,
		Message: json.RawMessage(`{"body":"x"}`), Text: `body="x"`},
		{Seq: 9, Stored: stored, Size: 10, State: "waiting", Text: "body=5\x1b", Message: json.RawMessage("{}")}}
	s := admin.Subscription{Name: "billing", Messages: 1234, Bytes: 3 << 20, InFlight: 5, LastSeq: 99}
	full := admin.Subscription{Messages: 5, Limits: model.Limits{MaxMessages: 5, Overflow: model.OverflowSuspend}}
	paused := s
	paused.BlockedReasons = []admin.BlockedReason{{Reason: "paused", Text: "paused by an operator"}, {Reason: "no-consumer", Text: "nobody"}}
	until := time.Date(2026, 2, 3, 4, 15, 6, 0, time.Local)
	removed := admin.Subscription{ID: 77, Name: "billing", Owner: "bob", Address: "orders", Messages: 5, Deleted: &stored,
		RestorableUntil: &until, Reason: "unsubscribed"}
	// The encoded message has one data section with the body "split".
	start := admin.MessagePart{Seq: 7, Size: 10, Data: "AFN1oAVz"}
	firstPage := admin.ExportPage{Parts: []admin.MessagePart{start}, Next: 7, NextOffset: 6}
	rest := admin.MessagePart{Seq: 7, Size: 10, Offset: 6, Data: "cGxpdA=="}
	url, requests := clitest.FakeAPI(t, map[string]any{
		"GET /v1/subscriptions/billing/export":                                   firstPage,
		"GET /v1/subscriptions/billing/export?at=7&offset=6":                     admin.ExportPage{Parts: []admin.MessagePart{rest}},
		"GET /v1/subscriptions/billing/messages?count=10":                        admin.Messages{Messages: messages[:1], Next: 8},
		"GET /v1/subscriptions/billing/messages?at=8&count=9":                    admin.Messages{Messages: messages[1:]},
		"GET /v1/subscriptions/billing/messages?at=8&count=1&owner=bob":          admin.Messages{Messages: messages[1:], Next: 10},
		"GET /v1/subscriptions/billing/export?at=7&count=1":                      firstPage,
		"GET /v1/subscriptions/billing/export?at=6&count=1":                      firstPage,
		"GET /v1/subscriptions/billing/export?at=7&count=1&offset=6":             admin.ExportPage{Parts: []admin.MessagePart{rest}},
		"GET /v1/subscriptions/billing/messages?count=1&selector=x":              admin.Messages{Next: 8, Searched: 5},
		"GET /v1/subscriptions/billing/messages?at=8&count=1&selector=x":         admin.Messages{Messages: messages[1:], Next: 10, Searched: 2},
		"POST /v1/subscriptions/billing/redeliver?dry-run=true&from=7&through=7": admin.RedeliverPage{},
		"DELETE /v1/subscriptions/billing/messages?dry-run=true&keep=true":       admin.DropResult{Messages: 9, Unrecoverable: admin.Amount{Messages: 4}},
		"POST /v1/subscriptions/billing/redeliver?dry-run=true&from=8&through=8": admin.RedeliverPage{TooLarge: 1},
		"PATCH /v1/subscriptions/billing":                                        s,
		"POST /v1/subscriptions/full/resume":                                     full,
		"GET /v1/subscriptions/empty/messages?count=10":                          admin.Messages{},
		"DELETE /v1/subscriptions/billing/messages/7":                            admin.DropResult{Name: "billing", Messages: 1},
		"DELETE /v1/subscriptions/billing/messages/8":                            admin.DropResult{Name: "billing", NotFound: true},
		"GET /v1/subscriptions?deleted=true":                                     []admin.Subscription{removed},
		"POST /v1/subscriptions/billing/undelete":                                removed,
		"POST /v1/subscriptions/billing/undelete?id=7&owner=bob":                 removed,
		"DELETE /v1/subscriptions/billing?now=true":                              s,
		"DELETE /v1/subscriptions/billing":                                       removed,
		"DELETE /v1/subscriptions/gone?now=true":                                 removed,
		"DELETE /v1/subscriptions/billing?dry-run=true":                          restorable(s),
		"DELETE /v1/subscriptions/gone?dry-run=true&now=true":                    removed,
		"DELETE /v1/subscriptions/billing/messages/7?dry-run=true":               admin.DropResult{Name: "billing", Messages: 1, DryRun: true},
		"DELETE /v1/subscriptions/billing/messages?dry-run=true": admin.DropResult{Name: "billing", Messages: 1233,
			Bytes: 3 << 20, InFlight: 4, DryRun: true},
		"POST /v1/subscriptions/billing/pause":                 paused,
		"POST /v1/subscriptions/billing/resume":                s,
		"GET /v1/subscriptions/billing":                        s,
		"DELETE /v1/subscriptions/billing/messages?through=99": admin.DropResult{Name: "billing", Messages: 1230},
	})
	for name, test := range map[string]clitest.Invocation{
		"peek": {Args: []string{"peek", "billing"},
			Want: []string{"7  2026-02-03 04:05:06  2KiB  in flight for 5m0s  failed 4 times\n    body=\"x\"\n9  2026-02-03 04:05:06  10B  waiting\n    body=5\\x1b\n"}},
		"peek at": {Args: []string{"peek", "billing", "--at", "8", "--count", "1", "--owner", "bob", "--output", "json"},
			Want: []string{`"seq": 9`}},
		"search": {Args: []string{"peek", "billing", "--selector", "x", "--count", "1"},
			Want: []string{"searched 7 messages; continue with --at 10"}},
		"message":      {Args: []string{"message", "billing", "7"}, Want: []string{"message 7, 10B", "\n\nsplit\n"}},
		"encoded":      {Args: []string{"message", "billing", "7", "--encoded"}, Want: []string{"\x00Su\xa0\x05split"}},
		"message gone": {Args: []string{"message", "billing", "6"}, Code: exit.Failed, Want: []string{"message 6 is not in the backlog"}},
		"export":       {Args: []string{"export", "billing"}, Want: []string{`{"sequence":7,"body":"split","encoded":"AFN1oAVzcGxpdA=="}`}},
		"peek nothing": {Args: []string{"peek", "empty"}, Want: []string{"no messages found in empty"}},
		"skip":         {Args: []string{"skip", "billing", "7", "--yes"}, Want: []string{"dropped message 7 of billing"}},
		"skip dry":     {Args: []string{"skip", "billing", "7", "--dry-run"}, Want: []string{"would drop message 7 of billing"}},
		"skip gone": {Args: []string{"skip", "billing", "8", "--yes"}, Code: exit.Failed,
			Want: []string{"message 8 is not in the backlog of billing"}},
		"skip what": {Args: []string{"skip", "billing", "x"}, Code: exit.Usage, Want: []string{`invalid sequence number "x"`}},
		"purge":     {Args: []string{"purge", "billing", "--yes"}, Want: []string{"dropped 1,230 messages of billing"}},
		"purge dry": {Args: []string{"purge", "billing", "--dry-run"},
			Want: []string{"would drop 1,233 messages of billing (3MiB, 4 in flight)"}},
		"purge too much":  {Args: []string{"purge", "billing", "--keep", "--dry-run"}, Want: []string{")\nwarning: this erases about 4 dropped messages"}},
		"redeliver gone":  {Args: []string{"redeliver", "billing", "--seq", "7"}, Code: exit.Failed, Want: []string{"no such recoverable message"}},
		"redeliver large": {Args: []string{"redeliver", "billing", "--seq", "8"}, Code: exit.Failed, Want: []string{"larger than max-bytes"}},
		"no mode":         {Args: []string{"set", "billing", "--overflow", "none", "--yes"}},
		"purge dry, JSON": {Args: []string{"purge", "billing", "--dry-run", "-o", "json"}, Want: []string{`"dryRun": true`}},
		"pause":           {Args: []string{"pause", "billing"}, Want: []string{"billing: paused by an operator\n"}},
		"pause a while":   {Args: []string{"pause", "billing", "--until", "30m"}, Want: []string{"billing: paused by an operator\n"}},
		"pause how":       {Args: []string{"pause", "billing", "--until", "soon"}, Code: exit.Usage, Want: []string{`"soon" is neither a time`}},
		"pause empty":     {Args: []string{"pause", "billing", "--until", ""}, Code: exit.Usage, Want: []string{"--until: the value is empty"}},
		"resume":          {Args: []string{"resume", "billing"}, Want: []string{"billing: resumed\n"}},
		"resume full":     {Args: []string{"resume", "full"}, Want: []string{"still at its limit"}},
		"ls deleted": {Args: []string{"ls", "--deleted"},
			Want: []string{"billing  77", "2026-02-03 04:15:06  unsubscribed\n"}},
		"undelete":     {Args: []string{"undelete", "billing"}, Want: []string{"restored billing on orders with 5 messages; its owner is bob\n"}},
		"undelete one": {Args: []string{"undelete", "billing", "--id", "7", "--as", "x", "--owner", "bob"}, Want: []string{"restored"}},
		"rm": {Args: []string{"rm", "billing"},
			Want: []string{"its backlog was 5 messages; `posthouse subscription undelete billing --owner bob --id 77` can restore it until 04:15:06\n"}},
		"rm gone now": {Args: []string{"rm", "gone", "--now", "--yes"}, Want: []string{"its backlog was 5 messages\n"}},
		"rm dry": {Args: []string{"rm", "billing", "--dry-run"},
			Want: []string{"would remove billing on ", "1,234 messages (3MiB); no subscriber is attached"}},
		"rm now dry": {Args: []string{"rm", "gone", "--now", "--dry-run"},
			Want: []string{"would remove billing on orders (owner bob), with a backlog of 5 messages"}},
		"rm now":        {Args: []string{"rm", "billing", "--now", "--yes"}, Want: []string{"removed billing"}},
		"purge unasked": {Args: []string{"purge", "billing"}, Code: exit.Usage, Want: []string{"--yes"}},
	} {
		t.Run(name, func(t *testing.T) { test.Check(t, posthouse, "subscription", "--api", url) })
	}
	purged := 0
	for _, request := range *requests {
		if strings.HasPrefix(request, "DELETE /v1/subscriptions/billing/messages?through=") {
			purged++
		}
	}
	if purged != 1 {
		t.Errorf("purged %d times: %q", purged, *requests)
	}
}

func TestRefusedPurgeNamesOperator(t *testing.T) {
	url := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		role := "monitor"
		if r.Method == http.MethodDelete {
			role = "operator"
			if r.URL.Query().Get("dry-run") != "true" {
				t.Errorf("%s could drop messages without a confirmation", r.URL)
			}
		}
		w.WriteHeader(http.StatusForbidden)
		json.NewEncoder(w).Encode(admin.Errorf(admin.ErrForbidden, "this requires the role %s", role))
	})
	code, _, stderr := posthouse.Run("queue", "purge", "jobs", "--api", url)
	if code == 0 || !strings.Contains(stderr, "the role operator") {
		t.Errorf("exit %d: %s", code, stderr)
	}
}
