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

// TestMain is a node, too: the demo runs its own program as its nodes.
func TestMain(m *testing.M) {
	if len(os.Args) == 4 && os.Args[1] == "serve" {
		serve(os.Args[3])
	}
	os.Exit(m.Run())
}

// serve is as much of a node as start looks at. The first ones called c find that their port is taken.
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

// A port that was free may be somebody else's by the time that a node wants it: the cluster begins anew with others.
func TestAPortThatIsTakenMeanwhile(t *testing.T) {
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
		t.Errorf("after %d ports that were taken %d nodes run", len(n), len(c.alive()))
	}
	if c.portWasTaken() {
		t.Error("nodes that run are taken for ones that found no port")
	}
}
