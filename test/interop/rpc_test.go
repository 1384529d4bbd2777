//go:build external

package interop

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/proton"
)

// rpcClient is a program that sends or serves requests. testdata/rpc.py and rpc.c take the same arguments.
type rpcClient struct {
	name    string
	command func(t *testing.T) []string // skips the test if the library is missing
}

var rpcClients = []rpcClient{
	{"python", func(t *testing.T) []string { needPython(t); return []string{python, "testdata/rpc.py"} }},
	{"c", func(t *testing.T) []string { return []string{proton.C.Program(t, "testdata/rpc.c")} }},
}

func (p rpcClient) run(t *testing.T, ctx context.Context, args ...string) *exec.Cmd {
	command := append(p.command(t), args...)
	return exec.CommandContext(ctx, command[0], command[1:]...)
}

// TestRepliesReachTheirCallersAcrossNodes runs the usual request/reply pattern of Proton and go-amqp across nodes. Each caller has a
// dynamic reply address, and the server replies to all of them on one anonymous link.
func TestRepliesReachTheirCallersAcrossNodes(t *testing.T) {
	a, b, c := sharedNodes(t)
	requestsAndReplies(t, a, a, b, c)
}

func requestsAndReplies(t *testing.T, at *cluster.Node, callers ...*cluster.Node) {
	for _, server := range rpcClients {
		t.Run("server "+server.name, func(t *testing.T) {
			address := unique("rpc")
			serve(t, server, at, address)
			for _, n := range callers {
				for _, p := range rpcClients {
					t.Run(p.name+" at "+n.Name, func(t *testing.T) {
						t.Parallel()
						call(t, p, n, address)
					})
				}
				t.Run("go-amqp at "+n.Name, func(t *testing.T) {
					t.Parallel()
					callWithGo(t, n, address)
				})
			}
		})
	}
}

// callsPerClient is the number of requests that each client sends.
const callsPerClient = 200

func call(t *testing.T, p rpcClient, n *cluster.Node, address string) {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	out, err := p.run(t, ctx, "call", "amqp://"+n.AMQP, address, itoa(callsPerClient)).CombinedOutput()
	if want := fmt.Sprintf("answered %d by _temp/%s/", callsPerClient, n.Name); err != nil || !strings.HasPrefix(string(out), want) {
		t.Errorf("got %q, %v; want prefix %q", out, err, want)
	}
}

// serve starts a server for address and waits until its links are attached.
func serve(t *testing.T, p rpcClient, n *cluster.Node, address string) {
	t.Helper()
	cmd := p.run(t, context.Background(), "serve", "amqp://"+n.AMQP, address)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cmd.Process.Kill()
		cmd.Wait()
		if stderr.Len() > 0 {
			t.Errorf("server wrote to stderr: %q", stderr.String())
		}
	})
	ready := make(chan bool, 1)
	go func() { ready <- bufio.NewScanner(out).Scan() }()
	select {
	case ok := <-ready:
		if !ok {
			t.Fatal("server exited")
		}
	case <-time.After(timeout):
		t.Fatal("timed out waiting for the server")
	}
}

func callWithGo(t *testing.T, n *cluster.Node, address string) {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	conn, err := goamqp.Dial(ctx, "amqp://"+n.AMQP, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	replies, err := session.NewReceiver(ctx, "", &goamqp.ReceiverOptions{DynamicAddress: true})
	if err != nil {
		t.Fatal(err)
	}
	requests, err := session.NewSender(ctx, address, nil)
	if err != nil {
		t.Fatal(err)
	}
	replyTo := replies.Address()
	for i := range callsPerClient {
		body := fmt.Sprint("request ", i)
		m := &goamqp.Message{Value: body, Properties: &goamqp.MessageProperties{ReplyTo: &replyTo, CorrelationID: uint64(i)}}
		if err := requests.Send(ctx, m, nil); err != nil {
			t.Fatal(err)
		}
		reply, err := replies.Receive(ctx, nil)
		if err != nil {
			t.Fatal(err)
		}
		if reply.Value != strings.ToUpper(body) || reply.Properties == nil || reply.Properties.CorrelationID != uint64(i) {
			t.Fatalf("request %d: got reply %v, %+v", i, reply.Value, reply.Properties)
		}
		if err := replies.AcceptMessage(ctx, reply); err != nil {
			t.Fatal(err)
		}
	}
}
