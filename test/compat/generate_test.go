package compat

import (
	"bytes"
	"flag"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"text/template"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/issuer"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var release = flag.String("release", "", "make TestGenerate save its files as this release, such as v0.2.0")

const generatorDir = "testdata/generator"

// TestGenerate writes the files of a release with this build, and reads them back. Without -release it discards them,
// which shows that the generator still works.
func TestGenerate(t *testing.T) {
	saved := filepath.Join("testdata", *release)
	if *release == "" {
		testenv.SoakOnly(t)
	} else if _, err := os.Stat(saved); err == nil {
		t.Fatalf("%s exists, and the files of a release never change; pass the next version to -release", saved)
	}
	dir := t.TempDir()
	if !t.Run("write", func(t *testing.T) { generate(t, dir) }) {
		return
	}
	t.Run("data", func(t *testing.T) { checkData(t, dir) })
	t.Run("backup", func(t *testing.T) { checkBackup(t, dir) })
	if *release != "" && !t.Failed() {
		noError(t, os.CopyFS(saved, os.DirFS(dir)))
	}
}

func generate(t *testing.T, dir string) {
	// A cluster that began with a restore also has snapshots, and payloads in its state database.
	d := newDeployment(t, dir, cluster.Options{Nodes: 4, Zones: zones, Replicas: 3})
	_, err := d.node().Offline("backup", "restore", seedBackup(t))
	noError(t, err)
	start(d.hub, d.site)
	d.run(t, filepath.Join(generatorDir, membersScript), "")

	writeIssuerFiles(t, dir)
	d.writeSet(t, 0)
	flushed := t.TempDir()
	for _, n := range d.hub.Nodes {
		// A backup flushes the node's state. Unlike a restart, it leaves deliveries in flight.
		createBackup(t, n, t.TempDir())
		n.Pause()
		copyState(t, n.Dir, filepath.Join(flushed, n.Name))
		n.Continue()
	}
	// A crash adds the commands about routers and their publish streams to the logs.
	d.node().Kill()
	d.node().Restart()
	d.hub.WaitReady(timeout)
	d.writeSet(t, 1)
	createBackup(t, d.node(), dir)
	d.hub.KillAll()
	d.site.KillAll()

	// A node flushes within seconds of a deletion, so a kill alone leaves little to replay. With the earlier state, the
	// directory is that of a node whose flushes had not finished.
	for _, n := range d.hub.Nodes {
		copyState(t, filepath.Join(flushed, n.Name), n.Dir)
	}
	writeFile(t, dir, dataFile, pack(t, d.directories()))
	checkFlushedRecords(t, d.hub)

	writeFile(t, dir, namesFile, []byte(strings.Join(currentNames(t), "\n")+"\n"))
	for _, script := range []string{readScript, membersScript} {
		writeFile(t, dir, script, []byte(readFile(t, generatorDir, script)))
	}
}

// writeIssuerFiles saves an issuer's public keys, and a token for each login in the manifest.
func writeIssuerFiles(t *testing.T, dir string) {
	provider := issuer.New(t)
	writeFile(t, dir, "issuer.jwks", provider.KeySet())
	for _, set := range sets {
		for name, claims := range map[string]issuer.Claims{"subject": {"sub": "pod"}, "claim": {"sub": "anna", "groups": []string{"ops"}}} {
			claims["iss"] = "https://" + set + ".example"
			claims["exp"] = time.Now().AddDate(100, 0, 0).Unix()
			writeFile(t, dir, set+"-"+name+".token", []byte(provider.Sign(claims)))
		}
	}
}

// copyState copies the state database between data directories, with the watermarks that say how far it was flushed.
func copyState(t *testing.T, from, to string) {
	noError(t, os.RemoveAll(filepath.Join(to, "state")))
	noError(t, os.CopyFS(filepath.Join(to, "state"), os.DirFS(filepath.Join(from, "state"))))
	writeFile(t, to, "watermarks", []byte(readFile(t, from, "watermarks")))
}

// seedBackup returns a backup of a node that has run seed.txt.
func seedBackup(t *testing.T) string {
	d := newDeployment(t, t.TempDir(), cluster.Options{Nodes: 1})
	start(d.hub)
	defer d.hub.KillAll()
	d.run(t, filepath.Join(generatorDir, "seed.txt"), "")
	return createBackup(t, d.node(), d.dir)
}

// writeSet adds sets[i] to the manifest, applies that, and runs write.txt.
func (d *deployment) writeSet(t *testing.T, i int) {
	source, err := template.ParseFiles(filepath.Join(generatorDir, "manifest.tmpl"))
	noError(t, err)
	var manifest bytes.Buffer
	noError(t, source.Execute(&manifest, sets[:i+1]))
	writeFile(t, d.dir, manifestFile, manifest.Bytes())
	if out, err := d.withManifest("apply", "--yes"); err != nil {
		t.Fatalf("apply the manifest: %v\n%s", err, out)
	}
	d.run(t, filepath.Join(generatorDir, "write.txt"), sets[i])
	// The leaders delete acknowledged messages after two seconds. checkFlushedRecords fails if they have not.
	time.Sleep(4 * time.Second)
}

// checkFlushedRecords checks that the state databases have the expected kinds of record, and nothing of the second set.
// The letters are explained in shard/keys.go and meta/record.go, and the missing ones in README.md.
func checkFlushedRecords(t *testing.T, c *cluster.Cluster) {
	const wantMeta, wantShards = "ACEHLPRSTX", "CSbcdeghiklmnoprstwx"
	meta := map[byte]bool{}
	shards := map[byte]bool{}
	for _, n := range c.Nodes {
		scanFlushed(t, n, func(group uint32, key, value []byte) {
			if group == 0 {
				meta[key[0]] = true
			} else {
				shards[key[0]] = true
			}
			if bytes.Contains(value, []byte(sets[1]+"-")) {
				t.Fatalf("node %s has flushed the record %q of group %d, so it would not replay its command", n.Name, key, group)
			}
		})
	}
	for want, found := range map[string]map[byte]bool{wantMeta: meta, wantShards: shards} {
		if got := string(slices.Sorted(maps.Keys(found))); got != want {
			t.Errorf("the flushed records have the kinds %s, want %s", got, want)
		}
	}
}

func scanFlushed(t *testing.T, n *cluster.Node, visit func(group uint32, key, value []byte)) {
	fatal := func(_ string, err error) { panic(err) }
	store, err := storage.Open(t.Context(), storage.Config{Dir: n.Dir, Cluster: "test", Node: n.Name, DryRun: true, Fatal: fatal})
	noError(t, err)
	for _, group := range store.Groups() {
		state, err := store.State(group)
		noError(t, err)
		// Keys that start with a zero byte do not belong to the state machine.
		noError(t, state.Scan([]byte{1}, nil, func(key, value []byte) bool {
			visit(group, key, value)
			return true
		}))
	}
	noError(t, store.Close())
}

func createBackup(t *testing.T, n *cluster.Node, dir string) string {
	file := filepath.Join(dir, backupFile)
	_, err := n.Command("backup", "create", file)
	noError(t, err)
	return file
}

func writeFile(t *testing.T, dir, name string, content []byte) {
	noError(t, os.WriteFile(filepath.Join(dir, name), content, 0o644))
}
