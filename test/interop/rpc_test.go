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

	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/proton"
)

// rpcClient is a program that makes requests and answers them: rpc.py and rpc.c take the same arguments.
type rpcClient struct {
	name    string
	command func(t *testing.T) []string // skips the test when its library is missing
}

var rpcClients = []rpcClient{
	{"python", func(t *testing.T) []string { needPython(t); return []string{python, "testdata/rpc.py"} }},
	{"c", func(t *testing.T) []string { return []string{proton.C.Program(t, "testdata/rpc.c")} }},
}

func (p rpcClient) run(t *testing.T, ctx context.Context, args ...string) *exec.Cmd {
	command := append(p.command(t), args...)
	return exec.CommandContext(ctx, command[0], command[1:]...)
}

// TestRequestsAndReplies: who asks has a temporary address made, who answers has one link for all of them, and they are at
// different nodes, as Proton's own helper and examples do it, and go-amqp's users.
func TestRequestsAndReplies(t *testing.T) {
	a, b, c := cluster(t)
	requestsAndReplies(t, a, a, b, c)
}

func requestsAndReplies(t *testing.T, at *proc.Node, callers ...*proc.Node) {
	for _, server := range rpcClients {
		t.Run("answered by "+server.name, func(t *testing.T) {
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
					goCalls(t, n, address)
				})
			}
		})
	}
}

// calls is how many requests each client makes.
const calls = 200

func call(t *testing.T, p rpcClient, n *proc.Node, address string) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	out, err := p.run(t, ctx, "call", "amqp://"+n.AMQP, address, itoa(calls)).CombinedOutput()
	if want := fmt.Sprintf("answered %d by _temp/%s/", calls, n.Name); err != nil || !strings.HasPrefix(string(out), want) {
		t.Errorf("%v; %q, want %q", err, out, want)
	}
}

// serve starts a server for an address, and returns when it has its links.
func serve(t *testing.T, p rpcClient, n *proc.Node, address string) {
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
			t.Errorf("the server says %q", stderr.String())
		}
	})
	ready := make(chan bool, 1)
	go func() { ready <- bufio.NewScanner(out).Scan() }()
	select {
	case ok := <-ready:
		if !ok {
			t.Fatal("the server has ended")
		}
	case <-time.After(patience):
		t.Fatal("the server does not come")
	}
}

func goCalls(t *testing.T, n *proc.Node, address string) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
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
	for i := range calls {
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
			t.Fatalf("request %d is answered %v, %+v", i, reply.Value, reply.Properties)
		}
		if err := replies.AcceptMessage(ctx, reply); err != nil {
			t.Fatal(err)
		}
	}
}
