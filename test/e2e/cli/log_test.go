//go:build e2e

package cli

import (
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A node starts, serves and stops although its standard error is a full pipe, or a pipe without a reader.
func TestG08NodeDoesNotDependOnItsLogReader(t *testing.T) {
	t.Parallel()
	for _, fault := range []string{"blocked", "closed"} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			r, w, err := os.Pipe()
			if err != nil {
				t.Fatal(err)
			}
			defer r.Close()
			defer w.Close()
			if fault == "closed" {
				r.Close()
			} else if size, err := unix.FcntlInt(w.Fd(), unix.F_GETPIPE_SZ, 0); err != nil {
				t.Fatal(err)
			} else if _, err := w.Write(make([]byte, size)); err != nil {
				t.Fatal(err)
			}

			adminAddr := testenv.FreeAddress(t)
			node := exec.CommandContext(t.Context(), cluster.Binary(t), "serve",
				"--data", t.TempDir(), "--amqp.listen", testenv.FreeAddress(t), "--admin.listen", adminAddr)
			node.Stdout, node.Stderr = w, w
			if err := node.Start(); err != nil {
				t.Fatal(err)
			}
			exited := make(chan error, 1)
			go func() { exited <- node.Wait() }()

			client := http.Client{Timeout: timeout}
			get := func(path string) (status int, body string) {
				resp, err := client.Get("http://" + adminAddr + path)
				if err != nil {
					return 0, ""
				}
				defer resp.Body.Close()
				b, _ := io.ReadAll(resp.Body)
				return resp.StatusCode, string(b)
			}
			cluster.Eventually(t, timeout, func() bool {
				status, _ := get("/readyz")
				return status == http.StatusOK
			}, func() string { return "the node is not ready" })
			_, metrics := get(admin.PathMetrics)
			if fault == "closed" && strings.Contains(metrics, "posthouse_node_log_lines_dropped_total 0\n") {
				t.Error("the lost lines were not counted")
			}

			if err := node.Process.Signal(syscall.SIGTERM); err != nil {
				t.Fatal(err)
			}
			select {
			case err := <-exited:
				if err != nil {
					t.Errorf("the node exited with %v", err)
				}
			case <-time.After(timeout):
				t.Error("the node does not exit")
			}
		})
	}
}
