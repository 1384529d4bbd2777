package demo

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"
)

// TestMain also acts as a node, because the demo runs its own executable for its nodes.
func TestMain(m *testing.M) {
	if len(os.Args) == 4 && os.Args[1] == "serve" {
		serve(os.Args[3])
	}
	os.Exit(m.Run())
}

// serve is a fake node that only passes the readiness check. Node c fails twice as if its port were in use.
func serve(config string) {
	text, err := os.ReadFile(config)
	if err != nil {
		panic(err)
	}
	tries := filepath.Join(filepath.Dir(config), "tries")
	if filepath.Base(config) == "c.yaml" {
		if n, _ := os.ReadFile(tries); len(n) < 2 {
			os.WriteFile(tries, append(n, 'x'), 0o600)
			fmt.Println("posthouse: amqp.listen: bind:", syscall.EADDRINUSE)
			os.Exit(1)
		}
	}
	admin := regexp.MustCompile(`admin: {listen: "(.*)"}`).FindSubmatch(text)
	panic(http.ListenAndServe(string(admin[1]), http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "{}") })))
}

// Another process can take a port between its selection and the node's start. The cluster then starts over with new
// ports.
func TestStartRetriesWhenPortIsTaken(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	c, err := newCluster(false)
	if err != nil {
		t.Fatal(err)
	}
	defer c.stop()
	if err := c.start(context.Background()); err != nil {
		t.Fatalf("%v\n%s", err, c.logs())
	}
	if n, _ := os.ReadFile(filepath.Join(c.dir, "tries")); len(n) != 2 || len(c.alive()) != 3 {
		t.Errorf("got %d failed starts and %d running nodes, want 2 and 3", len(n), len(c.alive()))
	}
	if c.portWasTaken() {
		t.Error("portWasTaken is true although all nodes are running")
	}
}
