package posthousetest

import (
	"encoding/json"
	"errors"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// FuzzPlanManifest lets a node plan manifests, with their issuers and logins. It changes nothing, so one node serves all inputs.
func FuzzPlanManifest(f *testing.F) {
	node := Start(f, nil)
	f.Add(`{"issuers":[{"name":"corp","url":"https://127.0.0.1:1","audience":"a","keys":{"value":"{\"keys\":[]}"}}],` +
		`"users":[{"name":"u","roles":["r"],"logins":[{"issuer":"corp","claim":"sub","value":"x"}]}],"roles":[{"name":"r","send":["a.#"]}]}`)
	f.Add(`{"subscriptions":[{"name":"s","address":"a,b.#","selector":"n > 1","limits":{"maxMessages":1}}],"queues":[{"name":"q"}]}`)
	f.Fuzz(func(t *testing.T, text string) {
		testenv.LimitCost(t, len(text))
		req := admin.ApplyRequest{DryRun: true}
		if json.Unmarshal([]byte(text), &req.Manifest) != nil {
			return
		}
		req.Manifest.Sections = admin.Sections()
		if _, err := node.Admin.Apply(t.Context(), req); err != nil && !errors.Is(err, admin.ErrInvalid) {
			t.Errorf("got %v, want a plan or a refusal of the input", err)
		}
	})
}
