package main

import (
	"cmp"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
)

// servePods serves the metrics listeners of the pods a, b and c, and puts their configuration into the environment.
// They share a port, so they need the further loopback addresses of Linux.
// With late, each pod fails its first request.
func servePods(t *testing.T, down, members string, late bool) {
	port := "0"
	var nodes []string
	for i, pod := range "abc" {
		host := fmt.Sprint("127.0.25.", i+1)
		listener, err := net.Listen("tcp", net.JoinHostPort(host, port))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { listener.Close() })
		_, port, _ = net.SplitHostPort(listener.Addr().String())
		var requests atomic.Int32
		go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			tooEarly := late && requests.Add(1) == 1
			if tooEarly || strings.ContainsRune(down, pod) {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
			for _, member := range members {
				fmt.Fprintf(w, "posthouse_cluster_member_info{member=\"%c\"} 1\n", member)
			}
		}))
		nodes = append(nodes, fmt.Sprintf("name=%c,raft=%s:7100,router=%[2]s:7101", pod, host))
	}
	t.Setenv("INSTALLED_REPLICAS", "3")
	t.Setenv("POSTHOUSE_NODE", "a")
	t.Setenv("POSTHOUSE_CLUSTER_NODES", strings.Join(nodes, ";"))
	t.Setenv("POSTHOUSE_METRICS_LISTEN", "127.0.0.1:"+port)
}

func TestG12PreflightRefusesHarmfulUpgrades(t *testing.T) {
	const missingFile = "POSTHOUSE_AUTH_ADMIN_PASSWORD_FILE=/missing"
	for _, c := range []struct {
		name, args, env, down, members, refusal string
		late                                    bool
	}{
		{name: "healthy", members: "abc"},
		{name: "misspelt setting", env: "POSTHOUSE_LOG_LEVLE=debug", refusal: "unknown setting"},
		{name: "missing file", env: missingFile, refusal: "open /missing"},
		{name: "missing file before the install", env: missingFile, args: "--from="},
		{name: "first pod down", down: "a", refusal: "would stop b while a is not ready"},
		{name: "middle pod down", down: "b", refusal: "would stop c while b is not ready"},
		{name: "last pod down", down: "c"},
		{name: "all pods down", down: "abc"},
		{name: "remaining pods down", down: "abc", args: "--from-replicas=7", refusal: "members cannot be read"},
		{name: "pods reachable late", late: true, down: "a", args: "--wait=900ms", refusal: "would stop b"},
		{name: "end of a maintenance", down: "abc", args: "--from-replicas=0 --wait=1h"},
		{name: "file that the upgrade creates", env: missingFile, down: "abc", refusal: "preflight=false"},
		{name: "members removed", args: "--from-replicas=5"},
		{name: "pod down, same template", down: "a", args: "--to=old"},
		{name: "pod down, OnDelete", down: "a", args: "--rolling=false"},
		{name: "members not removed", members: "abcde", args: "--to=old", refusal: "cluster remove d e"},
		{name: "wrong member removed", down: "b", members: "acd", args: "--to=old", refusal: "cluster remove d"},
	} {
		t.Run(c.name, func(t *testing.T) {
			servePods(t, c.down, cmp.Or(c.members, "abc"), c.late)
			if name, value, ok := strings.Cut(c.env, "="); ok {
				t.Setenv(name, value)
			}
			var out strings.Builder
			code := command.Main(t.Context(), newRoot(t.Context(), nil), strings.Fields("preflight --from=old --to=new "+c.args), &out)
			wantSuccess := c.refusal == ""
			if (code == 0) != wantSuccess || !strings.Contains(out.String(), c.refusal) {
				t.Errorf("exit code %d, output %q; want the refusal %q", code, &out, c.refusal)
			}
		})
	}
}
