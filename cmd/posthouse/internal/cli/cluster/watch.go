package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	watchInterval = 200 * time.Millisecond
	// watchTimeout limits each request for the cluster's status, so that the watcher fails over from a member that hangs.
	watchTimeout = 8 * time.Second
	// plainInterval is the minimum time between two progress reports when the output is not a terminal.
	plainInterval = 2 * time.Second
)

// errUnfinished means that a watch has reached its time limit.
var errUnfinished = errors.New("not finished")

// clusterWatcher polls the cluster's status (a "view") and shows the progress of a change.
//
// The change itself may stop the node that is being polled, so the watcher keeps a list of nodes that it can poll (the
// "sources"). The list starts with the node at --api, and gains the members that each view lists. The watcher polls the first
// source every 200 ms. It fails over to the next source if the poll fails or takes 8 s, or if the view has an old member list or
// a group without a leader.
type clusterWatcher struct {
	id      string      // the cluster's ID
	first   string      // the member that produced the first view
	sources []apiSource // sources[0] is the one being polled
	out     io.Writer
	Env     *command.Env
	leaving []string // members being removed, which must not become sources
	// sourceLeaving means that the node at --api is being removed, but must still be polled, because none of the members that
	// stay was running when the command started.
	sourceLeaving bool

	shown   []string // the last progress report
	shownAt time.Time
}

// apiSource is a node that the watcher can poll.
type apiSource struct {
	member string // the member's name; empty for the initial source, the node at --api
	client *admin.Client
}

func newClusterWatcher(env *command.Env, view admin.Cluster, out io.Writer) *clusterWatcher {
	w := &clusterWatcher{id: view.ID, first: view.Node, out: out, Env: env, sources: []apiSource{{client: env.Admin}}}
	w.learn(view)
	return w
}

// learn adds the members in a view to the sources.
func (w *clusterWatcher) learn(view admin.Cluster) {
	for _, m := range view.Nodes {
		if slices.Contains(w.leaving, m.Name) || slices.ContainsFunc(w.sources, func(s apiSource) bool { return s.member == m.Name }) {
			continue
		}
		address := adminAddress(m)
		if address == "" {
			continue
		}
		// PeerURL refuses an address that is not trusted with the user's credentials.
		if peerURL, err := w.Env.Target.PeerURL(address); err == nil {
			client := *w.Env.Admin
			client.URL = peerURL
			w.sources = append(w.sources, apiSource{m.Name, &client})
		}
	}
}

// adminAddress returns the address at which this machine may reach a member's admin API, or "".
func adminAddress(m admin.Member) string {
	if m.Status == nil {
		return ""
	}
	host, port, _ := net.SplitHostPort(m.Status.Admin)
	if config.IsWildcard(host) {
		host, _, _ = net.SplitHostPort(m.Raft)
	}
	if host == "" || (target.IsLoopback(host) && !config.IsLoopback(m.Raft)) {
		return ""
	}
	return net.JoinHostPort(host, port)
}

func (w *clusterWatcher) client() *admin.Client { return w.sources[0].client }

// avoid stops polling the members that are about to be removed. If the node at --api is among them, the watcher switches to a
// member that stays, and fails if none responds.
//
// If no member that stays is running yet, the watcher keeps polling the node at --api, to learn the new members' addresses.
func (w *clusterWatcher) avoid(ctx context.Context, view admin.Cluster, leaving []string) error {
	for _, m := range view.Nodes {
		// Also avoid a member that an earlier command began to remove. This change may let that removal finish, which stops the
		// member.
		if len(leaving) > 0 && m.State == admin.MemberLeaving {
			leaving = append(slices.Clip(leaving), m.Name)
		}
	}
	w.leaving = leaving
	w.sources = slices.DeleteFunc(w.sources, func(s apiSource) bool { return slices.Contains(leaving, s.member) })
	if len(leaving) == 0 {
		return nil
	}
	self, err := w.client().Node(ctx)
	if err != nil || !slices.Contains(leaving, self.Name) {
		return err
	}
	w.sourceLeaving = !slices.ContainsFunc(view.Nodes, func(m admin.Member) bool {
		return m.Status != nil && !slices.Contains(leaving, m.Name)
	})
	if w.sourceLeaving {
		return nil
	}
	for w.sources = w.sources[1:]; len(w.sources) > 0; w.sources = w.sources[1:] {
		if _, err := w.view(ctx); err == nil {
			return nil
		}
	}
	return fmt.Errorf("node %s at --api stops when it is removed, and the admin API of no other member is reachable from here; "+
		"set --api to a member that stays, or pass --no-wait", self.Name)
}

// view fetches a view from the current source, and verifies that the expected node and cluster have responded.
func (w *clusterWatcher) view(ctx context.Context) (admin.Cluster, error) {
	ctx, cancel := context.WithTimeout(ctx, watchTimeout)
	defer cancel()
	s := w.sources[0]
	view, err := s.client.ClusterDetails(ctx)
	if err == nil && (view.ID != w.id || (s.member != "" && view.Node != s.member)) {
		err = fmt.Errorf("found node %s of cluster %s at %s", view.Node, view.ID, s.client.URL)
	}
	return view, err
}

// watch polls until the work is finished, and shows the progress. For each view, the callback returns lines that describe the
// unfinished work. The work is finished when there are no lines. Views whose member list is older than the given version do not
// count. If limit is not 0, watch returns errUnfinished after that time.
func (w *clusterWatcher) watch(ctx context.Context, limit time.Duration, version uint64,
	pending func(admin.Cluster) ([]string, error)) (admin.Cluster, error) {
	defer w.clear()
	for start, responded := time.Now(), time.Now(); ; {
		var lines []string
		view, err := w.view(ctx)
		if err == nil {
			responded = time.Now()
			w.learn(view)
		}
		switch {
		case ctx.Err() != nil:
			return view, ctx.Err()
		case errors.Is(err, admin.ErrUnauthenticated) && w.sources[0].member == "":
			return view, err
		case err != nil && w.sourceLeaving && time.Since(responded) > watchTimeout:
			return view, fmt.Errorf("node %s no longer responds, and the admin API of no other member is reachable from here; the "+
				"change has finished if %[1]s has exited with 78. Run `posthouse cluster status` against a new member before "+
				"you delete any data", w.first)
		case err != nil:
			lines = []string{"cannot get the cluster's status; retrying: " + err.Error()}
		case view.Version < version:
			lines = []string{fmt.Sprintf("waiting for node %s to receive the member list", view.Node)}
		default:
			if lines, err = pending(view); err != nil || len(lines) == 0 {
				return view, err
			}
		}
		// Poll the next source, because this node may be partitioned from the other members.
		if err != nil || view.Version < version || leaderless(view) {
			w.sources = append(w.sources[1:], w.sources[0])
		}
		if limit > 0 && time.Since(start) >= limit {
			return view, fmt.Errorf("%w after %v:\n  %s", errUnfinished, limit, strings.Join(lines, "\n  "))
		}
		w.show(lines)
		if !tick.Sleep(ctx, watchInterval) {
			return view, ctx.Err()
		}
	}
}

func leaderless(view admin.Cluster) bool {
	return slices.ContainsFunc(view.Groups, func(g admin.Group) bool { return g.Leader == "" })
}

// show reports progress. On a terminal, the lines replace the previous report. Otherwise only the changed lines are appended.
func (w *clusterWatcher) show(lines []string) {
	if slices.Equal(lines, w.shown) {
		return
	}
	if output.Terminal(w.out) != nil {
		w.clear()
		output.PrintLines(w.out, lines)
	} else if time.Since(w.shownAt) < plainInterval {
		return
	} else {
		for _, line := range lines {
			if !slices.Contains(w.shown, line) {
				fmt.Fprintln(w.out, line)
			}
		}
	}
	w.shown = lines
	w.shownAt = time.Now()
}

// clear erases the progress report from a terminal.
func (w *clusterWatcher) clear() {
	if len(w.shown) > 0 && output.Terminal(w.out) != nil {
		output.EraseLines(w.out, len(w.shown))
	}
	w.shown = nil
	w.shownAt = time.Time{}
}
