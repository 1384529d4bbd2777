// Package compat checks that this build reads what each release has written, and still has the names that it had.
// deploy/docs/reference/compatibility.md states the promise, and README.md explains the files.
package compat

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// The files in a release's directory.
const (
	dataFile      = "data.tar.zst"
	backupFile    = "cluster.backup"
	manifestFile  = "manifest.yaml"
	namesFile     = "names.txt"
	readScript    = "read.txt"
	membersScript = "members.txt"
)

const timeout = 30 * time.Second

// Everything is stored twice, under names that begin with these words. The first set is in the records of the state
// database. The second is only in the commands of the Raft logs, which a node replays when it starts.
var sets = []string{"flushed", "logged"}

func TestMain(m *testing.M) {
	cluster.SetParallelism(4)
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

func TestG12DataOfEveryReleaseIsReadable(t *testing.T) { forEachRelease(t, checkData) }

func TestBackupOfEveryReleaseIsReadable(t *testing.T) { forEachRelease(t, checkBackup) }

func forEachRelease(t *testing.T, check func(t *testing.T, dir string)) {
	t.Parallel()
	dirs, err := filepath.Glob("testdata/v*")
	noError(t, err)
	if len(dirs) == 0 {
		t.Fatal("testdata has no release")
	}
	for _, dir := range dirs {
		t.Run(filepath.Base(dir), func(t *testing.T) { check(t, dir) })
	}
}

func checkData(t *testing.T, dir string) {
	// cluster.replicas is not configured, so the placement can come only from the data.
	d := newDeployment(t, dir, cluster.Options{Nodes: 4, Zones: zones})
	unpack(t, filepath.Join(dir, dataFile), d.directories())
	start(d.hub, d.site)
	d.run(t, filepath.Join(dir, membersScript), "")
	d.readSets(t)
}

func checkBackup(t *testing.T, dir string) {
	d := newDeployment(t, dir, cluster.Options{Nodes: 1})
	unpack(t, filepath.Join(dir, dataFile), map[string]string{"site": d.site.Nodes[0].Dir})
	_, err := d.node().Offline("backup", "restore", filepath.Join(dir, backupFile))
	noError(t, err)
	d.restored = true
	start(d.hub, d.site)
	// A restore disables the broker rules.
	_, err = d.node().Command("broker", "rule", "enable", "flushed-out", "logged-out", "--yes")
	noError(t, err)
	d.readSets(t)
}

// deployment is a cluster that requires logins, and a site of one node that forwards to it.
type deployment struct {
	dir       string // of the release
	hub, site *cluster.Cluster
	restored  bool // the hub has the backup, not the data directories
}

var zones = []string{"east", "west", "north"}

// newDeployment configures the nodes with new ports, directories and certificates. It does not start them.
func newDeployment(t *testing.T, dir string, hub cluster.Options) *deployment {
	hub.CA = t.TempDir()
	_, err := certs.InitCA(hub.CA, "test", time.Hour)
	noError(t, err)
	hub.Stopped = true
	hub.Env = map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "36500d"}
	return &deployment{dir: dir, hub: cluster.Start(t, hub), site: cluster.Start(t, cluster.Options{Nodes: 1, Stopped: true})}
}

// node returns the member to which clients connect.
func (d *deployment) node() *cluster.Node { return d.hub.Nodes[0] }

// directories returns the data directories by their names in the archive.
func (d *deployment) directories() map[string]string {
	dirs := map[string]string{"site": d.site.Nodes[0].Dir}
	for _, n := range d.hub.Nodes {
		dirs[n.Name] = n.Dir
	}
	return dirs
}

// readSets compares the configuration with the manifest, and then reads the messages.
func (d *deployment) readSets(t *testing.T) {
	if out, err := d.withManifest("diff"); err != nil {
		t.Errorf("the cluster differs from its manifest: %v\n%s", err, out)
	}
	for _, set := range sets {
		t.Run(set, func(t *testing.T) {
			t.Parallel()
			d.run(t, filepath.Join(d.dir, readScript), set)
		})
	}
}

// withManifest runs `posthouse apply` or `posthouse diff`.
func (d *deployment) withManifest(args ...string) (string, error) {
	cmd := d.node().Cmd(append(args, "-f", filepath.Join(d.dir, manifestFile))...)
	cmd.Env = append(cmd.Env, "PASSWORD="+password, "OLD_PASSWORD=battery-staple")
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

func start(clusters ...*cluster.Cluster) {
	for _, c := range clusters {
		for _, n := range c.Nodes {
			n.Start()
		}
	}
	for _, c := range clusters {
		c.WaitReady(2 * timeout)
	}
}

func readFile(t *testing.T, path ...string) string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(path...))
	noError(t, err)
	return string(content)
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
