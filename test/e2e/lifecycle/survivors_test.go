//go:build e2e

package lifecycle

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/client"
)

// survivor is a client of a router that is not a member. It keeps one connection, and uses an address and a durable
// subscription that have the router's name.
type survivor struct {
	t      *testing.T
	name   string
	conn   *goamqp.Conn
	sender *goamqp.Sender
	link   *plainamqp.Subscriber
}

func connectSurvivor(t *testing.T, n *cluster.Node) *survivor {
	conn, err := actor.Dial(n, n.Name, actor.User{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	v := &survivor{t: t, name: n.Name, conn: conn}
	v.attach()
	session, err := conn.NewSession(v.context(), nil)
	if err == nil {
		v.sender, err = session.NewSender(v.context(), v.name, nil)
	}
	v.must(err)
	return v
}

func (v *survivor) context() context.Context {
	ctx, cancel := context.WithTimeout(v.t.Context(), 2*actor.Timeout)
	v.t.Cleanup(cancel)
	return ctx
}

func (v *survivor) must(err error) {
	v.t.Helper()
	if err != nil {
		v.t.Fatalf("%s: %v", v.name, err)
	}
}

func (v *survivor) attach() {
	var err error
	v.link, err = plainamqp.Subscribe(v.context(), v.conn, plainamqp.Subscription{Address: v.name, Durable: v.name})
	v.must(err)
}

func (v *survivor) send(body string) {
	v.must(v.sender.Send(v.context(), goamqp.NewMessage([]byte(body)), nil))
}

// receive returns the next message, which must have the given body. If the router forces the link to detach, receive
// attaches again.
func (v *survivor) receive(body string) *goamqp.Message {
	v.t.Helper()
	m, err := v.link.Receive(v.context(), nil)
	if ended, ok := errors.AsType[*goamqp.LinkError](err); ok && ended.RemoteErr != nil &&
		ended.RemoteErr.Condition == goamqp.ErrCondDetachForced {
		v.attach()
		m, err = v.link.Receive(v.context(), nil)
	}
	if v.must(err); string(m.GetData()) != body {
		v.t.Fatalf("%s: got %q, want %q", v.name, m.GetData(), body)
	}
	return m
}

// checkSurvivors returns node a to an earlier state, while a router and two edges keep running. save records that state, and
// rollBack puts it into the empty directory of the stopped node.
func checkSurvivors(t *testing.T, cause string, save, rollBack func(s *actor.Scenario, a *cluster.Node, path string)) {
	s := begin(t, cluster.Options{Nodes: 1, Growable: true, ShortTimeouts: true, Routers: []cluster.Router{
		{Name: "branch", To: []string{"a"}}, {Name: "edge", To: []string{"a"}, Edge: true}, {Name: "far", To: []string{"branch"}, Edge: true},
	}})
	a, path, run := s.Cluster.Nodes[0], filepath.Join(t.TempDir(), "saved"), mustRun(t)
	run(a.Command("subscription", "create", "idle", "idle"))
	for _, n := range s.Cluster.Routers {
		run(a.Command("subscription", "create", n.Name, n.Name))
		run(a.Command("pub", n.Name, "saved"))
	}
	save(s, a, path)

	var clients []*survivor
	var held [][]*goamqp.Message
	for _, n := range s.Cluster.Routers {
		v := connectSurvivor(t, n)
		v.send("lost")
		clients, held = append(clients, v), append(held, []*goamqp.Message{v.receive("saved"), v.receive("lost")})
	}
	a.Kill()
	for i, v := range clients {
		for _, m := range held[i] {
			v.must(v.link.AcceptMessage(v.context(), m)) // the router retains the outcome for the next leader
		}
	}
	a.Wipe()
	rollBack(s, a, path)
	a.Start()

	for i, v := range clients {
		m := v.receive("saved")
		if gap := client.GapOf(m); gap == nil || string(gap.UnknownCause) != cause || m.Header.FirstAcquirer || m.Header.DeliveryCount == 0 {
			t.Errorf("%s: got the gap %+v and the header %+v", v.name, gap, m.Header)
		}
		v.must(v.link.AcceptMessage(v.context(), m))
		v.send("new")
		m = v.receive("new")
		lost, next := held[i][1].Annotations[plainamqp.AnnotationSequence], m.Annotations[plainamqp.AnnotationSequence]
		if client.GapOf(m) != nil || next.(uint64) <= lost.(uint64) {
			t.Errorf("%s: the new message has the annotations %v, and the lost one had the sequence %v", v.name, m.Annotations, lost)
		}
		v.must(v.link.AcceptMessage(v.context(), m))
		s.Eventually(func() bool {
			sub := s.MustShow(a, v.name)
			return sub.Acknowledged == 2 && sub.UnknownGap == ""
		}, func() string { return fmt.Sprintf("%+v", s.MustShow(a, v.name)) })
	}

	notice := "an unknown number of messages may be missing, because the cluster was " + cause
	if out := run(a.Command("subscription", "show", "idle")); !strings.Contains(out, notice) {
		t.Errorf("subscription show printed:\n%s", out)
	}
	run(a.Command("pub", "idle", "new"))
	if out := run(withInput(a.Cmd("sub", "idle", "--durable", "idle", "--count", "1"), nil)); !strings.Contains(out, notice) {
		t.Errorf("sub printed:\n%s", out)
	}
}

func TestG04RoutersAndEdgesOutliveRestore(t *testing.T) {
	testenv.SoakOnly(t)
	run := mustRun(t)
	checkSurvivors(t, "restored", func(_ *actor.Scenario, a *cluster.Node, path string) {
		run(a.Command("backup", "create", path))
	}, func(_ *actor.Scenario, a *cluster.Node, path string) {
		run(a.Offline("backup", "restore", path))
	})
}

// The recovered directory is a copy from before the last messages, like that of a member that lagged.
func TestG04RoutersAndEdgesOutliveRecovery(t *testing.T) {
	testenv.SoakOnly(t)
	checkSurvivors(t, "recovered", func(s *actor.Scenario, a *cluster.Node, path string) {
		if err := errors.Join(a.Terminate(), os.CopyFS(path, os.DirFS(a.Dir))); err != nil {
			t.Fatal(err)
		}
		a.Start()
		s.Cluster.WaitReady(2 * actor.Timeout)
	}, func(_ *actor.Scenario, a *cluster.Node, path string) {
		if err := os.CopyFS(a.Dir, os.DirFS(path)); err != nil {
			t.Fatal(err)
		}
		mustRun(t)(a.Offline("cluster", "recover", "--yes"))
	})
}
