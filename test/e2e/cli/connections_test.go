//go:build e2e

package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// client is a go-amqp connection with one session.
type client struct {
	*goamqp.Conn
	*goamqp.Session
}

func connect(t *testing.T, ctx context.Context, n *cluster.Node, container string) client {
	t.Helper()
	conn, err := goamqp.Dial(ctx, "amqp://"+n.AMQP, &goamqp.ConnOptions{ContainerID: container})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	return client{conn, s}
}

// listConnections returns the connections that have a link to address, as listed by n.
func listConnections(t *testing.T, n *cluster.Node, address string) (all []struct {
	admin.Connection
	Rates *struct{ FramesIn, BytesOut float64 }
}) {
	t.Helper()
	decode(t, run(t, n, "connection", "ls", "--address", address, "--output", "json", "--rate", "100ms"), &all)
	return all
}

func listLinks(t *testing.T, n *cluster.Node, address string) (all []admin.Link) {
	t.Helper()
	decode(t, run(t, n, "link", "ls", "--address", address, "--output", "json", "--rate", "0"), &all)
	return all
}

// TestAnyNodeListsTracesAndClosesConnections inspects, from node c, a publisher at node a and two subscribers at node b, one of which is
// durable and stalled for lack of credit. It then traces and closes the subscribers' connection.
func TestAnyNodeListsTracesAndClosesConnections(t *testing.T) {
	nodes := shared.For(t).Nodes
	a, b, c := nodes[0], nodes[1], nodes[2]
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	address, name := unique("orders"), unique("billing")
	shop, desk := connect(t, ctx, a, "shop"), connect(t, ctx, b, "desk")
	receiver, err := desk.NewReceiver(ctx, address, &goamqp.ReceiverOptions{Credit: 10})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := desk.NewReceiver(ctx, address, &goamqp.ReceiverOptions{Name: "kept", Credit: -1,
		SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState,
		Properties: map[string]any{"posthouse:subscription": name}}); err != nil {
		t.Fatal(err)
	}
	sender, err := shop.NewSender(ctx, address, nil)
	if err != nil {
		t.Fatal(err)
	}
	all := listConnections(t, c, address)
	if len(all) != 2 || all[0].Node != a.Name || all[0].ContainerID != "shop" || all[1].Node != b.Name ||
		all[1].ContainerID != "desk" || all[1].Links != 2 || all[1].User != "anonymous" || all[1].Rates == nil {
		t.Fatalf("node %s lists %+v", c.Name, all)
	}
	wantContains(t, run(t, c, "connection", "ls", "--rate", "0"), all[0].ID, all[1].ID, "shop", "desk")
	if out := run(t, c, "connection", "ls", "--node", b.Name, "--rate", "0"); strings.Contains(out, all[0].ID+" ") ||
		!strings.Contains(out, all[1].ID+" ") {
		t.Errorf("--node %s lists\n%s", b.Name, out)
	}
	if out := run(t, c, "connection", "ls", "--user", "nobody", "--rate", "0"); strings.Contains(out, all[1].ID+" ") {
		t.Errorf("--user nobody lists\n%s", out)
	}

	trace := startTrace(ctx, t, c, all[1].ID)
	const sent = 5
	for i := range sent {
		if err := sender.Send(ctx, goamqp.NewMessage(fmt.Appendf(nil, "order %d", i)), nil); err != nil {
			t.Fatal(err)
		}
		m, err := receiver.Receive(ctx, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := receiver.AcceptMessage(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	trace.wantFrame(t, "node", "transfer", "payload", "order 0")
	trace.wantFrame(t, "client", "disposition", "state=accepted")

	cluster.Eventually(t, timeout, func() bool {
		all := listLinks(t, c, address)
		return len(all) == 3 && all[0].Role == admin.Publisher && all[0].Deliveries == sent &&
			all[0].Unsettled == 0 && all[0].Stalled == nil &&
			all[1].Deliveries == sent && all[1].Credit > 0 && all[1].Stalled == nil &&
			all[2].Subscription == name && all[2].Backlog == sent && all[2].Deliveries == 0 &&
			all[2].Stalled != nil && all[2].Stalled.Reason == "the client gives no credit"
	}, func() string { return fmt.Sprintf("node %s lists links %+v", c.Name, listLinks(t, c, address)) })
	wantContains(t, run(t, c, "link", "ls", "--address", address, "--rate", "100ms"), "publisher",
		"subscriber", name, "the client gives no credit", "/s")
	if out := run(t, c, "link", "ls", "--address", address, "--stalled", "--rate", "0"); strings.Contains(out, "publisher") ||
		!strings.Contains(out, name) {
		t.Errorf("--stalled lists\n%s", out)
	}
	wantContains(t, run(t, c, "connection", "show", all[1].ID), all[1].ID+", user anonymous", "container-id", "desk", name, "idle timeout")

	wantContains(t, run(t, c, "connection", "close", all[1].ID, "--reason", "the desk moves"),
		"closed connection "+all[1].ID+" (user anonymous, container desk")
	<-desk.Done()
	var closed *goamqp.ConnError
	if err := desk.Err(); !errors.As(err, &closed) || closed.RemoteErr == nil ||
		closed.RemoteErr.Condition != goamqp.ErrCondConnectionForced || closed.RemoteErr.Description != "the desk moves" {
		t.Errorf("client error = %v, want amqp:connection:forced with the reason", err)
	}
	trace.wantFrame(t, "node", "close", "the desk moves")
	trace.wantFrame(t, "client", "close")
	trace.wantEnd(t)
	wantFailure(t, c, cluster.ExitFailed, []string{all[1].ID}, "connection", "show", all[1].ID)
	wantFailure(t, c, cluster.ExitFailed, []string{all[1].ID}, "connection", "close", all[1].ID)
	wantFailure(t, c, cluster.ExitFailed, []string{all[1].ID}, "connection", "trace", all[1].ID)
	if _, err := c.Command("subscription", "rm", name, "--yes"); err != nil {
		t.Error(err)
	}
}

// TestConnectionsAreListedWhileANodeIsDown checks that `connection ls` reports an unreachable node and still lists the connections
// of the others.
func TestConnectionsAreListedWhileANodeIsDown(t *testing.T) {
	nodes := shared.For(t).Nodes
	a, b, c := nodes[0], nodes[1], nodes[2]
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	connect(t, ctx, a, "here-a")
	connect(t, ctx, c, "here-c")
	b.Kill()
	out, err := c.Command("connection", "ls", "--rate", "0")
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != cluster.ExitFailed ||
		!strings.Contains(err.Error(), "node "+b.Name+" is unreachable") {
		t.Errorf("with node %s down: %v", b.Name, err)
	}
	wantContains(t, out, "here-a", "here-c")
	wantFailure(t, c, cluster.ExitFailed, []string{"node " + b.Name + " is unreachable"}, "connection", "show", b.Name+"/1")
}

// traceCommand is a running `connection trace`.
type traceCommand struct {
	cmd    *exec.Cmd
	frames *bufio.Scanner
	stderr *bufio.Scanner
}

// startTrace starts `connection trace` and waits until it is tracing.
func startTrace(ctx context.Context, t *testing.T, n *cluster.Node, id string) *traceCommand {
	t.Helper()
	cmd := exec.CommandContext(ctx, cluster.Binary(t), "connection", "trace", id, "--payload", "--output", "json")
	cmd.Env = append(os.Environ(), "POSTHOUSE_API=http://"+n.Admin)
	frames, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	stderr, err := cmd.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	tr := &traceCommand{cmd, bufio.NewScanner(frames), bufio.NewScanner(stderr)}
	if !tr.stderr.Scan() || tr.stderr.Text() != "-- frames from now on" {
		t.Fatalf("connection trace printed %q", tr.stderr.Text())
	}
	return tr
}

// wantFrame waits for a frame whose text or payload contains all substrings.
func (tr *traceCommand) wantFrame(t *testing.T, from, performative string, substrings ...string) {
	t.Helper()
	var seen []string
next:
	for tr.frames.Scan() {
		var f admin.Frame
		if err := json.Unmarshal(tr.frames.Bytes(), &f); err != nil {
			t.Fatal(err)
		}
		seen = append(seen, tr.frames.Text())
		if f.From != from || f.Performative != performative {
			continue
		}
		text := f.Text + fmt.Sprintf(" payload %d ", f.Payload) + unhex(f.PayloadHead)
		for _, s := range substrings {
			if !strings.Contains(text, s) {
				continue next
			}
		}
		return
	}
	t.Fatalf("no %s from the %s contains %q:\n%s\n%s", performative, from, substrings, strings.Join(seen, "\n"), tr.readStderr())
}

// wantEnd waits for the command to exit and checks that its last record reports the end of the connection.
func (tr *traceCommand) wantEnd(t *testing.T) {
	t.Helper()
	var last admin.Frame
	for tr.frames.Scan() {
		if err := json.Unmarshal(tr.frames.Bytes(), &last); err != nil {
			t.Fatal(err)
		}
	}
	stderr := tr.readStderr()
	if err := tr.cmd.Wait(); err != nil || last.Ended == "" {
		t.Errorf("trace ended with %+v, %v: %s", last, err, stderr)
	}
}

// readStderr returns the remaining standard error of the command.
func (tr *traceCommand) readStderr() string {
	var all []string
	for tr.stderr.Scan() {
		all = append(all, tr.stderr.Text())
	}
	return strings.Join(all, "\n")
}

func unhex(s string) string {
	var b []byte
	fmt.Sscanf(s, "%x", &b)
	return string(b)
}

// TestPubAndSubTraceFrames checks that `pub` and `sub` with --trace frames print their own frames to standard error.
func TestPubAndSubTraceFrames(t *testing.T) {
	t.Parallel()
	a := shared.For(t).Nodes[0]
	address := unique("shown")
	frames := func(args ...string) string {
		t.Helper()
		cmd := exec.Command(cluster.Binary(t), args...)
		cmd.Env = append(os.Environ(), "POSTHOUSE_URL=amqp://"+a.AMQP)
		var stderr strings.Builder
		cmd.Stderr = &stderr
		if err := cmd.Run(); err != nil {
			t.Fatalf("posthouse %q: %v: %s", args, err, stderr.String())
		}
		return stderr.String()
	}
	// Channel 0 has the link with which the client watches the quorum.
	wantContains(t, frames("pub", address, "x", "--topic", "--trace", "frames"), "client   0 AMQP 1.0.0",
		"node     0 open container-id=\"a\"", "client   1 attach name=", "target={address=\""+address+"\"",
		"client   1 transfer handle=0", "payload=(", "node     1 disposition role=receiver", "state=accepted", "client   0 close")
	wantContains(t, frames("sub", address, "--idle", "1s", "--trace", "frames"), "client   1 attach name=",
		"source={address=\""+address+"\"", "client   1 flow", "client   0 close")
}
