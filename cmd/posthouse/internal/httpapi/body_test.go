package httpapi

import (
	jsonv2 "encoding/json/v2"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG11MistakeInARequestBodyIsRefusedWithItsLocation(t *testing.T) {
	manifest := func(members string) string { return `{"manifest": {` + members + `}}` }
	secondQueue := func(members string) string { return manifest(`"queues": [{"address": "a"}, {` + members + `}]`) }
	policy := func(members string) string { return manifest(`"policy": {` + members + `}`) }
	for _, tc := range []struct{ body, wantPrefix string }{
		{`[]`, `the top level cannot be a JSON array`},
		{`{"manifets": {}}`, `unknown field "manifets"; this operation accepts only manifest`},
		{`{"Manifest": {}}`, `unknown field "Manifest"`},
		{`{"manifest": {}, "manifest": {}}`, `manifest appears more than once`},
		{"{\"manifest\": {\n\"sections\": [\"queues\",]}}", `invalid JSON or UTF-8 at line 2, column 22, in manifest.sections`},
		{`{"manifest": {`, `the text ends too early, in manifest`},

		{secondQueue(`"adress": "b"`), `manifest.queues[1]: unknown field "adress"`},
		{secondQueue(`"address": true`), `manifest.queues[1].address cannot be a JSON boolean`},
		{secondQueue(`"address": "\ud800"`), `invalid JSON or UTF-8 at line 1, column 57, in manifest.queues[1].address`},
		{secondQueue(`"limits": {"max-age": "1h"}`), `manifest.queues[1].limits: unknown field "max-age"`},
		{secondQueue(`"limits": {"maxAge": "soon"}`), `manifest.queues[1].limits: maxAge: "soon" is not`},
		{secondQueue(`"limits": {"overflow": 5}`), `manifest.queues[1].limits: overflow: 5 is not an overflow mode`},
		{secondQueue(`"limits": []`), `manifest.queues[1].limits: the limits must be a JSON object`},
		{manifest(`"subscriptions": [{"limits": {"maxMesages": 5}}]`), `manifest.subscriptions[0].limits: unknown field "maxMesages"`},

		{manifest(`"policy": []`), `manifest.policy cannot be a JSON array`},
		{policy(`"polices": []`), `manifest.policy: unknown field "polices"`},
		{policy(`"policies": {}`), `manifest.policy.policies cannot be a JSON object`},
		{policy(`"policies": ["orders.#"]`), `manifest.policy.policies[0]: a rule of the policy must be a JSON object, not "orders.#"`},
		{policy(`"policies": [{"pattern": "a"}, {"max-age": "soon"}]`), `manifest.policy: policies[1]: max-age: "soon" is not`},
		{policy(`"default-user": {"max-subscriptions": "x"}`), `manifest.policy: default-user: max-subscriptions: "x" is not`},
	} {
		var req struct {
			Manifest admin.Manifest `json:"manifest"`
		}
		err := jsonv2.Unmarshal([]byte(tc.body), &req, bodyOptions)
		if err == nil {
			t.Errorf("%s was accepted", tc.body)
			continue
		}
		if got := describeJSONError(err, []byte(tc.body), []string{"manifest"}); !strings.HasPrefix(got, tc.wantPrefix) {
			t.Errorf("%s:\n got %s\nwant %s", tc.body, got, tc.wantPrefix)
		}
	}
}

func TestG13MistakeInARequestBodyDoesNotRevealAPassword(t *testing.T) {
	for _, tc := range []struct{ body, want string }{
		{`{"name": "ann", "password": "corp\users9"}`, `invalid JSON or UTF-8 at line 1, column 34, in password`},
		{`{"name": "ann", "password:hunter2"}`, `unknown field "password:..."; this operation accepts only name`},
		{`{"name": "ann", "password hunter2"}`, `unknown field "password ..."; this operation accepts only name`},
	} {
		err := jsonv2.Unmarshal([]byte(tc.body), new(admin.CreateUserRequest), bodyOptions)
		if got := describeJSONError(err, []byte(tc.body), []string{"name"}); got != tc.want {
			t.Errorf("%s:\n got %s\nwant %s", tc.body, got, tc.want)
		}
	}
}
