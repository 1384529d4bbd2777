package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// cpuProfileTime is how long a node records its CPU profile before it answers.
const cpuProfileTime = 2 * time.Second

// bundleSources maps each file that the support bundle contains for a node to the admin API path that supplies the file. Every
// node is asked for cluster.json, because nodes disagree about the cluster's status during an outage. The profiles reveal no
// secrets: they contain call stacks, not the contents of memory.
var bundleSources = map[string]string{
	"node.json":      admin.PathNode,
	"cluster.json":   admin.PathCluster + "?details=true",
	"network.json":   admin.PathNetwork,
	"policy.json":    admin.PathPolicy,
	"settings.json":  admin.PathSettings,
	"log.txt":        admin.PathLog,
	"metrics.txt":    admin.PathMetrics,
	"goroutines.txt": admin.PathProfiles + "goroutine?debug=1", // not debug=2, which would reveal the arguments of calls
	"heap.pprof":     admin.PathProfiles + "heap",
	"cpu.pprof":      admin.PathProfiles + fmt.Sprintf("profile?seconds=%.0f", cpuProfileTime.Seconds()),
}

// administratorsFiles are the files in bundleSources that need the role administrator.
var administratorsFiles = []string{"settings.json", "log.txt", "goroutines.txt", "heap.pprof", "cpu.pprof"}

// bundle holds the collected files, and the errors of the missing files. The keys of both maps are paths in the archive. A node
// that did not respond at all has the single key "nodes/NODE" in missing.
type bundle struct {
	env     *command.Env
	files   map[string][]byte
	missing map[string]error
	skipped []string // the files that are not requested, because the user may not read them
}

// nodeResponses holds one node's responses and errors, keyed by the file names in bundleSources.
type nodeResponses struct {
	mu     sync.Mutex
	files  map[string][]byte
	errors map[string]error
}

// collect fetches the files of the nodes in --api, and then of the other nodes that their responses mention. It fails only if no
// node responds.
func (b *bundle) collect(ctx context.Context) error {
	// Skip the files that the user may not read. If WhoAmI fails, the user's roles are unknown, so request every file: a refused
	// request is better than a missing profile.
	if me, err := b.env.Admin.WhoAmI(ctx); err == nil && !target.HasLevel(me, auth.Administrator) {
		b.skipped = administratorsFiles
	}
	given := map[string]string{}
	for _, u := range b.env.Target.Nodes() {
		given[u.Host] = u.String()
	}
	others := map[string]string{}
	answered := b.fetch(ctx, given)
	if len(answered) == 0 {
		return b.missing[bundleDirectory(b.env.Target.URL.Host)]
	}
	for _, r := range answered {
		b.discover(r, others)
	}
	maps.DeleteFunc(others, func(name, _ string) bool { return answered[name] != nil })
	b.fetch(ctx, b.peerURLs(others))

	// Fetch the subscriptions from only one node, because the list is the same on all nodes. Fetch the list after the CPU
	// profiles, which would otherwise show the work of building it.
	if list, err := b.env.Admin.Get(ctx, admin.PathSubscriptions); err != nil {
		b.missing["subscriptions.json"] = err
	} else {
		b.files["subscriptions.json"] = list
	}
	return nil
}

// discover adds the nodes that r mentions to addresses, which maps node names to admin API addresses ("" if unknown).
func (b *bundle) discover(r *nodeResponses, addresses map[string]string) {
	for _, router := range decodeResponse[admin.Network](r, "network.json").Nodes {
		for _, name := range append(router.Edges, router.Name) {
			if _, known := addresses[name]; !known {
				addresses[name] = ""
			}
		}
	}
	for _, m := range decodeResponse[admin.Cluster](r, "cluster.json").Nodes {
		addresses[m.Name] = cmp.Or(addresses[m.Name], memberAdminAddress(m))
	}
}

// memberAdminAddress returns the HOST:PORT of a member's admin API, or "" if it is unknown.
func memberAdminAddress(m admin.Member) string {
	if m.Status == nil {
		return ""
	}
	// Use the host of the Raft address, because the admin listener's host is often 0.0.0.0.
	host, _, _ := net.SplitHostPort(m.Raft)
	_, port, _ := net.SplitHostPort(m.Status.Admin)
	return net.JoinHostPort(host, port)
}

// peerURLs returns the URLs of the discovered nodes. A node is recorded as missing instead if its address is unknown, or if
// Target.PeerURL does not trust that address with the user's credentials.
func (b *bundle) peerURLs(addresses map[string]string) map[string]string {
	urls := map[string]string{}
	for name, address := range addresses {
		switch peer, err := b.env.Target.PeerURL(address); {
		case address == "":
			b.missing[bundleDirectory(name)] = errors.New("not reached; if it is running, add its URL to --api")
		case err != nil:
			b.missing[bundleDirectory(name)] = err
		default:
			urls[name] = peer
		}
	}
	return urls
}

// fetch requests and stores the files of several nodes. urls maps a provisional name to each node's URL, while the result is
// keyed by the name that the node itself reports. All requests run concurrently, because a node whose status request hangs may
// still return the profile that explains the hang.
func (b *bundle) fetch(ctx context.Context, urls map[string]string) map[string]*nodeResponses {
	asked := map[string]*nodeResponses{}
	var wg sync.WaitGroup
	for name, address := range urls {
		r := &nodeResponses{files: map[string][]byte{}, errors: map[string]error{}}
		asked[name] = r
		client := *b.env.Admin
		client.URL = address
		for file := range bundleSources {
			if !slices.Contains(b.skipped, file) {
				wg.Go(func() { r.get(ctx, client, file) })
			}
		}
	}
	wg.Wait()
	answered := map[string]*nodeResponses{}
	for name, r := range asked {
		if len(r.files) == 0 {
			b.missing[bundleDirectory(name)] = r.errors["node.json"]
			continue
		}
		name = cmp.Or(decodeResponse[admin.Node](r, "node.json").Name, name)
		answered[name] = r
		for file, data := range r.files {
			b.files[bundleDirectory(name)+"/"+file] = data
		}
		for file, err := range r.errors {
			b.missing[bundleDirectory(name)+"/"+file] = err
		}
		for _, file := range b.skipped {
			b.missing[bundleDirectory(name)+"/"+file] = errors.New("it requires the role administrator")
		}
	}
	return answered
}

func (r *nodeResponses) get(ctx context.Context, client admin.Client, file string) {
	if file == "cpu.pprof" && client.Timeout > 0 {
		client.Timeout += cpuProfileTime
	}
	data, err := client.Get(ctx, bundleSources[file])
	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		r.errors[file] = err
		return
	}
	r.files[file] = data
}

// conditions returns the contents of conditions.txt: the cluster's conditions as seen by each node.
func (b *bundle) conditions() (text []byte) {
	for _, name := range slices.Sorted(maps.Keys(b.files)) {
		var view admin.Cluster
		if path.Base(name) != "cluster.json" || json.Unmarshal(b.files[name], &view) != nil {
			continue
		}
		text = fmt.Appendf(text, "%s: %s\n", path.Dir(name), view.Health)
		for _, c := range view.Conditions {
			text = fmt.Appendf(text, "  %s\n", c.Line())
		}
	}
	return text
}

// decodeResponse decodes one of the JSON files in r. It returns the zero value if the node did not supply the file.
func decodeResponse[T any](r *nodeResponses, file string) (v T) {
	_ = json.Unmarshal(r.files[file], &v)
	return v
}

func bundleDirectory(node string) string {
	return "nodes/" + url.PathEscape(strings.ReplaceAll(node, ":", "_"))
}
