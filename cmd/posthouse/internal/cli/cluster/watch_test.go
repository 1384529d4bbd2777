package cluster

import (
	"io"
	"testing"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13WatcherSendsASavedLoginOnlyToMembersOfTheContextsCA(t *testing.T) {
	clitest.InTempDir(t, map[string]string{
		"ca.crt": "CA", "other.crt": "other CA",
		"contexts.yaml": `contexts: {prod: {api: "https://a:8672", tls-ca: ca.crt, token: saved}}`,
	})
	view := admin.Cluster{Nodes: []admin.Member{{Name: "b", Status: &admin.Node{Admin: "b:8672"}}}}
	for ca, wantSources := range map[string]int{"ca.crt": 2, "other.crt": 1} {
		env := &command.Env{Admin: &admin.Client{}}
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		env.Server.Add(flags)
		err := flags.Parse([]string{"--context", "prod", "--tls-ca", ca})
		if err == nil {
			env.Target, err = env.Server.Resolve(target.AdminAPI)
		}
		if err != nil {
			t.Fatal(err)
		}
		if got := len(newClusterWatcher(env, view, io.Discard).sources); got != wantSources {
			t.Errorf("with %s, the watcher uses %d nodes, want %d", ca, got, wantSources)
		}
	}
}
