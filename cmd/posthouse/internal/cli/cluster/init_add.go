package cluster

import (
	"cmp"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// clusterTemplate holds the settings and files that all node directories of a cluster have in common.
type clusterTemplate struct {
	id       string
	plan     shardPlan
	nodes    []config.Node
	zones    []string // parallel to nodes; "" if the node has no zone
	ca       []byte   // the CA's certificate, in PEM
	verifier []byte   // the verifier of the first administrator's password
}

func (t *clusterTemplate) addNode(n config.Node, zone string) {
	t.nodes = append(t.nodes, n)
	t.zones = append(t.zones, zone)
}

// readTemplate reads the node directories that cluster init has written to dir.
func readTemplate(dir string) (t clusterTemplate, err error) {
	entries, _ := os.ReadDir(dir) // an unreadable directory is reported below as having no nodes
	for _, e := range entries {
		file := filepath.Join(dir, e.Name(), configFileName)
		if _, err := os.Stat(file); err != nil {
			continue
		}
		cfg, err := config.Load(file, nil, nil)
		if err != nil {
			return t, err
		}
		self, ok := cfg.Self()
		if !ok {
			return t, fmt.Errorf("%s has no cluster.nodes, so its node cannot have other members", file)
		}
		t.id = cfg.Cluster.ID
		t.plan = shardPlan{Shards: cfg.Cluster.Shards, Replicas: cfg.Cluster.Replicas}
		t.addNode(self, cfg.Zone)
		if t.verifier, err = textfile.Read(filepath.Join(dir, e.Name(), verifierFileName)); err != nil {
			return t, err
		}
	}
	if len(t.nodes) == 0 {
		return t, fmt.Errorf("%s holds no NODE/%s; pass the directory that `posthouse cluster init` wrote as --dir", dir, configFileName)
	}
	t.ca, err = textfile.Read(filepath.Join(dir, caDir, "ca.crt"))
	return t, err
}

// existingMembers returns the names, hosts and port offsets of the template's nodes. A port offset is the number that cluster
// init has added to each of the node's conventional ports.
func (t *clusterTemplate) existingMembers() (all []member) {
	for _, n := range t.nodes {
		host, text, _ := net.SplitHostPort(n.Raft) // config.Load has validated the address
		port, _ := strconv.Atoi(text)
		all = append(all, member{Name: n.Name, Host: host, portOffset: port - portRaft})
	}
	return all
}

// runAdd writes the directories of the nodes in --add. It changes no existing file, and removes the new directories on failure.
// hasOffset reports whether --port-offset was given.
func (i *clusterInit) runAdd(hasOffset bool) (files clusterFiles, err error) {
	t, err := readTemplate(i.dir)
	if err != nil {
		return files, err
	}
	existing := t.existingMembers()
	if !hasOffset {
		lowest := slices.MinFunc(existing, func(a, b member) int { return cmp.Compare(a.portOffset, b.portOffset) })
		i.layout.portOffset = max(lowest.portOffset, 0)
	}
	added, err := i.layout.place("--add", i.add, existing)
	if err != nil {
		return files, err
	}
	validity, err := i.checkCertificateFlags()
	if err != nil {
		return files, err
	}
	for _, m := range added {
		t.addNode(m.node(), m.Zone)
	}
	files = clusterFiles{Name: t.id, Dir: i.dir, CA: filepath.Join(i.dir, caDir, "ca.crt"), User: firstAdmin,
		PasswordFile: filepath.Join(i.dir, passwordFileName)}
	return files, i.writeNodes(&files, t, added, validity)
}

func printAddedNodes(w io.Writer, f clusterFiles) {
	fmt.Fprintf(w, "wrote the new nodes of cluster %s to %s\n\n", f.Name, f.Dir)
	printNodeTable(w, f.Nodes)
	fmt.Fprint(w, "\nNext steps:\n")
	printStartStep(w, f.Nodes)
	var specs []string
	for _, m := range f.Nodes {
		specs = append(specs, m.spec())
	}
	fmt.Fprintf(w, "  2. When they are running, add them to the cluster:\n       posthouse cluster add %s\n", strings.Join(specs, " "))
	fmt.Fprint(w, "  3. Append them to cluster.nodes in the other members' files. `posthouse cluster status` shows a warning for\n"+
		"     each member until it restarts with the new list. That restart can wait.\n")
	for _, m := range f.Nodes {
		fmt.Fprintf(w, "       %s\n", nodeEntry(m.node()))
	}
}

// spec formats the node as an argument of cluster add: NAME=HOST or NAME=HOST:RAFT-PORT:ROUTER-PORT.
func (m *member) spec() string {
	if m.portOffset == 0 && !strings.Contains(m.Host, ":") {
		return m.Name + "=" + m.Host
	}
	return fmt.Sprintf("%s=%s:%d", m.Name, m.address(m.Host, portRaft), portRouter+m.portOffset)
}
