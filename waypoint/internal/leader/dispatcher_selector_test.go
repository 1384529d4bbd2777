package leader

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func (a *fakeClient) attachSelecting(sub uint64, color string, credit uint64) {
	a.send(&pb.Attach{Sub: sub, Gen: 1, Credit: credit, Selector: "color = '" + color + "'"})
	a.send(&pb.ReattachDone{})
}

// consumeAll accepts deliveries until none comes, and returns their seqs.
func (a *fakeClient) consumeAll(sub uint64) (all []uint64) {
	for list := a.deliveries(); len(list) > 0; list = a.deliveries() {
		for _, d := range list {
			all = append(all, d.Seq)
		}
		a.accept(onLink{sub: sub, gen: 1}, list...)
	}
	return all
}

// Each consumer gets exactly what it selects, in order, past many more than max-in-flight that it does not, under any leader.
func TestG01QueueConsumersGetExactlyWhatTheySelect(t *testing.T) {
	for _, group := range []string{"", "g"} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 4, MaxDeliveries: 1})
			want, seq := map[string][]uint64{}, uint64(0)
			publish := func(p *fakeClient) {
				for i := range 60 {
					color := []string{"red", "blue", "green"}[i%3]
					m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "color", Value: color}}, Data: [][]byte{nil}}
					if group != "" {
						m.Properties = &amqp.Properties{GroupID: group + color}
					}
					p.publish("jobs", string(m.Append(nil)))
					seq++
					want[color] = append(want[color], seq)
				}
			}
			check := func(c *fakeClient, color string) {
				t.Helper()
				if got := c.consumeAll(sub); !slices.Equal(got, want[color]) {
					t.Fatalf("group %q: %s got %v, want %v", group, color, got, want[color])
				}
				want[color] = nil
			}
			red, blue := ts.connect("red", 1), ts.connect("blue", 1)
			red.attachSelecting(sub, "red", 1000)
			blue.attachSelecting(sub, "blue", 0)
			publish(ts.connect("p", 1))
			check(red, "red")
			blue.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1000})
			check(blue, "blue")
			if got := ts.stats(sub).Stalls; len(got) != 1 || got[0].Reason != rpc.StallUnselected || got[0].Count != 20 || got[0].Seq != 3 {
				t.Errorf("why: %+v, want 20 unselected messages from 3 on", got)
			}

			ts.restart()
			red, blue = ts.reconnect(red), ts.reconnect(blue)
			red.attachSelecting(sub, "red", 1000)
			blue.send(&pb.ReattachDone{})
			publish(ts.connect("p2", 1))
			check(red, "red")
			plain := ts.connect("plain", 1)
			plain.attachAll(attachments{sub: sub, links: 1, credit: 1000})
			want["rest"] = slices.Sorted(slices.Values(append(want["green"], want["blue"]...)))
			check(plain, "rest")
			if s := ts.stats(sub); s.Acknowledged != 120 {
				t.Errorf("%d messages are acknowledged, want 120", s.Acknowledged)
			}
		})
	}
}

// A consumer gets its message from behind a deep backlog that it does not select, and the diagnosis counts that backlog.
func TestG14UnselectedMessagesStopNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 4})
		c := ts.connect("c", 1)
		for range 21 {
			c.publish("jobs", slices.Repeat([]string{colored("blue", 1)}, 1000)...)
		}
		c.publish("jobs", colored("red", 1))
		c.attachSelecting(sub, "red", 10)
		c.after(ts, 0, 21_001)
		if s := ts.stats(sub); s.Parked != 21_000 || s.Stalls[0].Reason != rpc.StallUnselected || s.Stalls[0].Count != 21_000 {
			t.Errorf("got %d parked messages and stalls %v", s.Parked, s.Stalls)
		}
	})
}
