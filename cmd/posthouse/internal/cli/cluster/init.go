package cluster

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// The names of the files that cluster init writes, and the user name of the first administrator.
const (
	caDir            = "ca"
	passwordFileName = "admin.password"
	configFileName   = "posthouse.yaml"
	verifierFileName = "admin.verifier"
	firstAdmin       = "admin"
)

const caValidity = 3650 * 24 * time.Hour

// clusterFiles is the output of cluster init.
type clusterFiles struct {
	Name         string    `json:"name"`
	Dir          string    `json:"dir"`
	Nodes        []member  `json:"nodes"`
	CA           string    `json:"ca"`
	Expires      time.Time `json:"expires"` // when the nodes' certificates expire
	User         string    `json:"user"`
	PasswordFile string    `json:"passwordFile"`
	Context      string    `json:"context,omitempty"`
	shardPlan

	zones []string // the zone of every node, including nodes that existed before --add
}

// clusterInit holds the flags of cluster init.
type clusterInit struct {
	layout           layout
	shards           shardFlags
	dir, name, valid string
	hosts, add       []string
	noContext        bool
}

func newClusterInit(env *command.Env) *cobra.Command {
	var i clusterInit
	cmd := &cobra.Command{
		Use:   "init {--nodes | --add} NAME=HOST,...",
		Short: "Write the configuration and certificates for a new cluster or additional nodes",
		Long: `Write a directory for each node of a new cluster, with TLS and logins required. Also create a CA and the password of the
first administrator, "admin", and select a new context that logs in as that user. Nothing is started or overwritten.

  DIR/NODE/           posthouse.yaml, node.crt, node.key, ca.crt and admin.verifier, for the node's /etc/posthouse
  DIR/ca/             ca.crt for clients, and ca.key, which signs certificates: keep it off the nodes
  DIR/admin.password  the administrator's password

The service must be able to read its files. With the deb or rpm package, copy them with
` + "`install -g posthouse -m 0640`" + `.

The nodes listen on 5671 (AMQP with TLS), 8672 (admin API), 9672 (metrics and health), 7100 and 7101 (between nodes), and on
127.0.0.1:5672 (AMQP without TLS). For each additional node on the same host, these ports increase by 10. A node whose HOST
is a loopback address listens only on that address, and stores its data in DIR/NODE/data.

The number of shards can never be changed. By default there are 3 shards, and every member stores all of them. If the
cluster may need more space than one disk has, pass --grow-to with the number of members that it may reach. For more than 3
members, the command chooses 12 shards with 3 replicas each, so that additional members add space. With --zones, the
replicas of a shard are placed in different racks or data centers. Use at least three zones.

With --add, the command writes the directories of additional nodes into an existing DIR, and uses the CA in DIR. The setting
cluster.nodes of the new nodes lists every node that has a directory in DIR, so first delete the directories of nodes that
you have removed. If you created the cluster with --host or --data, pass these flags again. Then start the new nodes, and
run "posthouse cluster add".`,
		Example: `  posthouse cluster init --name prod --nodes a=10.0.0.1,b=10.0.0.2,c=10.0.0.3
  posthouse cluster init --nodes a=a.example.com,b=b.example.com,c=c.example.com --host mq.example.com
  posthouse cluster init --nodes a=10.0.1.1,b=10.0.2.1,c=10.0.3.1 --zones a=rack-1,b=rack-2,c=rack-3 --grow-to 6
  posthouse cluster init --name trial --nodes a=127.0.0.1,b=127.0.0.1,c=127.0.0.1   # on this machine
  posthouse cluster init --add d=10.0.0.4,e=10.0.0.5                               # grow a cluster`,
		Args:        cobra.NoArgs,
		Annotations: map[string]string{command.Offline: "yes"},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if f := cmd.Flags(); f.Changed("add") {
				if f.Changed("nodes") || f.Changed("name") {
					return exit.Usagef("--add takes the cluster's name and nodes from --dir; omit --name and --nodes")
				}
				if i.shards.given() {
					return exit.Usagef("--add takes the shards and replicas from --dir; omit --grow-to, --replicas and --shards")
				}
				files, err := i.runAdd(f.Changed("port-offset"))
				if err != nil {
					return err
				}
				defer warnOfZones(cmd.ErrOrStderr(), files.zones, files.shardPlan)
				return output.Print(env.Out, files, printAddedNodes)
			}
			files, err := i.run()
			if err != nil {
				return err
			}
			if files.Context != "" {
				defer target.NoteOverrides(cmd.ErrOrStderr())
			}
			defer warnOfZones(cmd.ErrOrStderr(), files.zones, files.shardPlan)
			defer warnOfSharedHost(cmd.ErrOrStderr(), files.Nodes)
			return output.Print(env.Out, files, printClusterFiles)
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&i.layout.nodes, "nodes", nil, "the nodes, as `NAME=HOST,...`; clients and other nodes connect to each node at its HOST")
	f.StringSliceVar(&i.add, "add", nil, "nodes to add to the cluster in --dir, as `NAME=HOST,...`")
	f.StringSliceVar(&i.layout.zones, "zones", nil, "the rack or data center of each new node, as `NAME=ZONE,...`")
	i.shards.declare(f)
	f.StringVar(&i.dir, "dir", "posthouse-cluster", "directory to write, which must be new or empty except with --add")
	f.StringVar(&i.name, "name", "posthouse", "name of the cluster and of the context")
	f.StringArrayVar(&i.hosts, "host", nil, "additional `HOST` for every node's certificate, such as a load balancer (repeatable)")
	f.StringVar(&i.layout.data, "data", "", "data directory on the nodes (default "+defaultDataDir+")")
	f.IntVar(&i.layout.portOffset, "port-offset", 0, "number to add to every port")
	f.StringVar(&i.valid, "valid", "365d", "validity period of the nodes' certificates")
	f.BoolVar(&i.noContext, "no-context", false, "do not add a context")
	return cmd
}

// warnOfSharedHost warns if a majority of the nodes are on one host, because the cluster loses its quorum if that host fails.
// There is no warning for a loopback host.
func warnOfSharedHost(stderr io.Writer, members []member) {
	onHost := map[string]int{}
	for _, m := range members {
		if onHost[m.Host]++; len(members) > 1 && onHost[m.Host] == len(members)/2+1 && !target.IsLoopback(m.Host) {
			fmt.Fprintf(stderr, "warning: most of the nodes are on %s, so the cluster loses its quorum if that one machine fails\n", m.Host)
		}
	}
}

// run writes the files of a new cluster. It validates all input first, and removes the written files if a later step fails.
func (i *clusterInit) run() (files clusterFiles, err error) {
	members, layoutErr := i.layout.place("--nodes", i.layout.nodes, nil)
	plan, planErr := i.shards.plan(len(members))
	validity, certErr := i.checkCertificateFlags()
	if err := cmp.Or(layoutErr, planErr, certErr, command.CheckName("--name", i.name)); err != nil {
		return files, err
	}
	if i.dir == "" {
		return files, exit.Usagef("--dir: the value is empty; give one, or omit the flag")
	}
	if entries, err := os.ReadDir(i.dir); len(entries) > 0 {
		return files, fmt.Errorf("%s is not empty, and was left unchanged; pass another --dir, or --add for further nodes", i.dir)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return files, fmt.Errorf("--dir: %w", err)
	}
	var contexts *target.ContextsFile
	if !i.noContext {
		if contexts, err = target.LoadContexts(); err != nil {
			return files, err
		}
		if _, exists := contexts.Contexts[i.name]; exists {
			return files, fmt.Errorf("the context %s exists; pass another --name or --no-context, or run `posthouse context rm %[1]s`",
				i.name)
		}
	}

	if err := os.MkdirAll(i.dir, 0o700); err != nil {
		return files, err
	}
	// Unlike MkdirAll, Mkdir fails if the directory exists, so only one of two concurrent runs in the same --dir continues.
	if err := os.Mkdir(filepath.Join(i.dir, caDir), 0o700); err != nil {
		return files, err
	}
	defer func() {
		if err != nil {
			i.removeFiles(members)
		}
	}()
	password := rand.Text()
	if files, err = i.write(members, plan, password, validity); err != nil || i.noContext {
		return files, err
	}
	var urls, apis []string
	for _, m := range members {
		urls = append(urls, m.URL)
		apis = append(apis, m.API)
	}
	s := target.Settings{URL: strings.Join(urls, ","), API: strings.Join(apis, ","), CA: files.CA,
		User: firstAdmin, Password: target.Secret(password)}
	if err := s.Normalize(); err != nil {
		return files, err
	}
	contexts.Put(i.name, s)
	contexts.Current = i.name
	files.Context = i.name
	return files, contexts.Save()
}

// checkCertificateFlags checks --host, and returns the value of --valid.
func (i *clusterInit) checkCertificateFlags() (time.Duration, error) {
	for _, host := range i.hosts {
		if err := checkHost("--host", host); err != nil {
			return 0, err
		}
	}
	return command.ParseValidity(i.valid)
}

func (i *clusterInit) removeFiles(members []member) {
	os.RemoveAll(filepath.Join(i.dir, caDir))
	os.Remove(filepath.Join(i.dir, passwordFileName))
	for _, m := range members {
		os.RemoveAll(filepath.Join(i.dir, m.Name))
	}
}

func (i *clusterInit) write(members []member, plan shardPlan, password string, validity time.Duration) (clusterFiles, error) {
	files := clusterFiles{Name: i.name, Dir: i.dir, User: firstAdmin, PasswordFile: filepath.Join(i.dir, passwordFileName)}
	ca, err := certs.InitCA(filepath.Join(i.dir, caDir), i.name, caValidity)
	if err != nil {
		return files, err
	}
	files.CA = ca.Cert
	t := clusterTemplate{id: i.name, plan: plan}
	if t.ca, err = textfile.Read(ca.Cert); err != nil {
		return files, err
	}
	verifier, err := auth.NewVerifier(password)
	if err != nil {
		return files, err
	}
	t.verifier = []byte(verifier.String() + "\n")
	for _, m := range members {
		t.addNode(m.node(), m.Zone)
	}
	if err := i.writeNodes(&files, t, members, validity); err != nil {
		return files, err
	}
	return files, os.WriteFile(files.PasswordFile, []byte(password+"\n"), 0o600)
}

// writeNodes creates the members' directories, and records the members in files. On failure, it removes the new directories.
func (i *clusterInit) writeNodes(files *clusterFiles, t clusterTemplate, members []member, validity time.Duration) (err error) {
	files.shardPlan = t.plan
	files.zones = t.zones
	for _, m := range members {
		m.Dir = filepath.Join(i.dir, m.Name)
		if err := os.Mkdir(m.Dir, 0o755); err != nil {
			return err
		}
		defer func() {
			if err != nil {
				os.RemoveAll(m.Dir)
			}
		}()
		var issued certs.Issued
		issued, err = certs.Issue(filepath.Join(i.dir, caDir), certs.Request{Node: m.Name, Validity: validity,
			Hosts: slices.Concat([]string{m.Host}, i.hosts, []string{"localhost", "127.0.0.1"})})
		if err != nil {
			return err
		}
		if err := cmp.Or(
			os.Rename(issued.Cert, filepath.Join(m.Dir, "node.crt")),
			os.Rename(issued.Key, filepath.Join(m.Dir, "node.key")),
			os.WriteFile(filepath.Join(m.Dir, "ca.crt"), t.ca, 0o644),
			os.WriteFile(filepath.Join(m.Dir, verifierFileName), t.verifier, 0o600),
			os.WriteFile(filepath.Join(m.Dir, configFileName), nodeConfig(t, m), 0o644),
		); err != nil {
			return err
		}
		files.Nodes = append(files.Nodes, m)
		files.Expires = issued.Expires
	}
	return nil
}

func printClusterFiles(w io.Writer, f clusterFiles) {
	fmt.Fprintf(w, "wrote cluster %s to %s\n\n", f.Name, f.Dir)
	printNodeTable(w, f.Nodes)
	f.printShards(w)
	fmt.Fprintf(w, "\nThe password of the user %s is in %s.\n", f.User, f.PasswordFile)
	if f.Context != "" {
		fmt.Fprintf(w, "The current context is now %s, which logs in as that user.\n", f.Context)
	}
	fmt.Fprintf(w, "Clients need %s. Keep ca.key, which is next to it, secret and off the nodes.\n", f.CA)
	fmt.Fprintf(w, "The nodes' certificates expire on %s.\n\nNext steps:\n", f.Expires.Local().Format(time.DateOnly))
	printStartStep(w, f.Nodes)
	status := "posthouse cluster status"
	if f.Context == "" {
		status += fmt.Sprintf(" --api %s --tls-ca %s --user %s --password-file %s", f.Nodes[0].API, f.CA, f.User, f.PasswordFile)
	}
	fmt.Fprintf(w, "  2. When all are running, check the cluster:\n       %s\n", status)
	fmt.Fprint(w, "  3. Add a role and a user for each application:\n       posthouse user --help\n")
}

func printNodeTable(w io.Writer, nodes []member) {
	t := output.NewTable(w, "NODE", "DIRECTORY", "CLIENTS", "ADMIN API")
	for _, m := range nodes {
		t.Row(m.Name, m.Dir, m.URL, m.API)
	}
	t.Flush()
}

func printStartStep(w io.Writer, nodes []member) {
	if slices.ContainsFunc(nodes, func(m member) bool { return m.sharesMachine }) {
		fmt.Fprintln(w, "  1. Start each node on its host:")
		for _, m := range nodes {
			fmt.Fprintf(w, "       posthouse serve --config %s\n", filepath.Join(m.Dir, configFileName))
		}
	} else {
		fmt.Fprintf(w, "  1. Copy each node's directory to its host. There, install the files and start the node:\n"+
			"       sudo install -g posthouse -m 0640 NODE/* /etc/posthouse/\n"+
			"       sudo systemctl enable --now posthouse\n"+
			"     Without the deb or rpm package: posthouse serve --config NODE/%s\n", configFileName)
	}
}
