package membership_test

import (
	"bytes"
	"errors"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A status survives a round trip. Whatever it contains, a member stays in its cluster, and a node forms only the
// cluster that it promised.
func FuzzStatus(f *testing.F) {
	names := []string{"a", "b"}
	initial := []string{"a/1", "b/2"}
	for _, m := range []membership.Membership{{}, {State: membership.StatePromised, Initial: initial},
		{State: membership.StateFormed, Initial: initial, Formation: "f"}, {State: membership.StateJoined, Formation: "g"}} {
		var b bytes.Buffer
		if err := stream.WriteMessage(&b, &membership.NodeStatus{Self: "b/2", Incarnation: membership.Incarnation{Number: 3, Nonce: "x"},
			Names: names, Membership: m, Clock: 5,
			Groups: []membership.GroupStatus{{ID: 1, Replica: "b/2.0", Members: initial}}}); err != nil {
			f.Fatal(err)
		}
		f.Add(b.Bytes())
	}
	f.Add([]byte{0, 0, 0, 4, 'n', 'u', 'l', 'l'})
	f.Add([]byte{0xff, 0xff, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		var s membership.NodeStatus
		if err := stream.ReadMessage(bytes.NewReader(b), &s); err != nil {
			return
		}
		var out bytes.Buffer
		var again membership.NodeStatus
		if err := errors.Join(stream.WriteMessage(&out, &s), stream.ReadMessage(&out, &again)); err != nil {
			t.Fatal(err)
		}
		if s.Group(1) != nil && !reflect.DeepEqual(s.Group(1).Replica, again.Group(1).Replica) {
			t.Fatalf("%+v is read again as %+v", s, again)
		}
		peers := map[string]membership.PeerView{"b": {Self: s.Self, Names: s.Names, Membership: s.Membership}}
		for _, m := range []membership.Membership{{}, {State: membership.StatePromised, Initial: initial},
			{State: membership.StateFormed, Initial: initial, Formation: "f"}} {
			next, err := m.Advance("c", "a/1", names, peers)
			switch {
			case m.Member() && (next.Formation != m.Formation || err != nil):
				t.Fatalf("a member becomes %+v, %v", next, err)
			case err == nil && next.State == membership.StateFormed && !m.Member() && !reflect.DeepEqual(next.Initial, m.Initial):
				t.Fatalf("promised %+v, formed %+v", m, next)
			}
		}
	})
}
