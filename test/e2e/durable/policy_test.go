//go:build e2e

package durable

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Meta's leader is killed while a policy is applied. The policy still takes effect at every node, including the
// restarted one, and on an existing subscription.
func TestPolicyTakesEffectDespiteAMetaFailover(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders, unwanted := s.Name("ruled.orders"), s.Name("ruled.unwanted")
	var before admin.PolicyDocument
	if err := nodes[0].Get(admin.PathPolicy, &before); err != nil {
		t.Fatal(err)
	}
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: highLimits})
	sub.Leave()
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 1000}).Wait()

	file := filepath.Join(t.TempDir(), "policy.json")
	apply := func(p admin.PolicyDocument, rules ...model.Rule) []string {
		p.Rules = append(p.Rules[:len(p.Rules):len(p.Rules)], rules...)
		var text bytes.Buffer
		if err := json.NewEncoder(&text).Encode(p); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, text.Bytes(), 0o600); err != nil {
			t.Fatal(err)
		}
		return []string{"apply", "-f", file}
	}
	rule := model.Rule{Pattern: "ruled.#", Unrouted: model.UnroutedRelease, Caps: model.Limits{MaxMessages: 100}}
	args := apply(before, rule)
	out, err := nodes[0].Command(append(args, "--dry-run")...)
	if err != nil || !strings.Contains(out, "messages dropped: 900") {
		t.Fatalf("%v: %s", err, out)
	}
	if show := s.MustShow(nodes[1], sub.Name()); show.Messages != 1000 {
		t.Fatalf("the dry run dropped messages: %+v", show)
	}
	leader := s.Cluster.Leader(0, actor.Timeout)
	other := s.Cluster.Others(leader)[0]
	s.Step("kill meta's leader, node %s, while the policy is applied at node %s", leader.Name, other.Name)
	applied := make(chan error, 1)
	go func() {
		next := before
		next.Rules = append(slices.Clone(before.Rules), rule)
		// Starting the CLI would be too slow for the race.
		_, err := other.API().SetPolicy(t.Context(), admin.SetPolicyRequest{Policy: next})
		applied <- err
	}()
	leader.Kill()
	if err := <-applied; err != nil {
		t.Fatal(err)
	}
	leader.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	for i, n := range nodes {
		p := s.Publish(fmt.Sprint("nobody", i), n, unwanted, actor.Load{Count: 5, MayBeReleased: true})
		p.Wait()
		if got := p.Accepted(); got != 0 {
			t.Errorf("node %s does not use the new policy: %d of 5 unrouted messages were accepted", n.Name, got)
		}
	}
	s.Eventually(func() bool {
		show := s.MustShow(nodes[2], sub.Name())
		return show.Limits.MaxMessages == 100 && show.Messages == 100 && show.Dropped == 900
	}, func() string {
		return fmt.Sprintf("the subscription does not have the new limit: %+v", s.MustShow(nodes[2], sub.Name()))
	})

	s.Step("restore the policy, which restores the subscriber's requested limit")
	before.Version = ""
	if _, err := nodes[1].Command(append(apply(before), "--yes")...); err != nil {
		t.Fatal(err)
	}
	s.Eventually(func() bool { return s.MustShow(nodes[0], sub.Name()).Limits.MaxMessages == 5_000_000 }, func() string { return "the limit is still lowered" })
	sub.Attach(nodes[2])
	sub.CatchUp()
	if v := s.End(); v.Dropped != 900 {
		t.Errorf("%d dropped messages were reported, want 900", v.Dropped)
	}
}
