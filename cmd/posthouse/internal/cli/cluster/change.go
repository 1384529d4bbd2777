package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// drainWait is the longest wait for clients to disconnect from a member that is about to be removed.
const drainWait = time.Minute

// readinessWait is the longest wait for the whole cluster to become ready after a member has arrived. It equals connectTime in
// waypoint/broken_links.go, which is how long a new member may take to connect to the other members.
const readinessWait = 15 * time.Second

// changeRun is one run of a command that changes the member list. It checks the change with a dry run, asks for
// confirmation, commits the change and watches the cluster until the change has finished.
type changeRun struct {
	c       *command.Env
	cmd     *cobra.Command
	confirm *command.Confirmation
	noWait  bool
	wait    time.Duration // --wait; 0 means no limit

	change  memberChange
	watcher *clusterWatcher
}

// changeResult is the JSON output of a changeRun. If Finished is true, ToleratedAfter is the number of failures that the cluster
// tolerated when the change had finished. Otherwise, it is a prediction.
type changeResult struct {
	admin.MemberChange
	DryRun    bool     `json:"dryRun"`
	Finished  bool     `json:"finished"`
	Warnings  []string `json:"warnings,omitempty"`
	NextSteps []string `json:"nextSteps,omitempty"`
}

// changeCommand adds the flags and run functions of a changeRun to cmd. parse converts the arguments to a memberChange.
func changeCommand(env *command.Env, cmd *cobra.Command, parse func(args []string) (memberChange, error)) *cobra.Command {
	r := &changeRun{c: env, cmd: cmd, confirm: command.NewConfirmation(cmd)}
	cmd.Long += "\n\n" + changeHelp
	flags := cmd.Flags()
	flags.BoolVar(&r.noWait, "no-wait", false, "return as soon as the cluster has accepted the change")
	flags.Var((*command.Duration)(&r.wait), "wait", "fail if the change has not finished after this long (default: no limit)")
	cmd.PreRunE = func(_ *cobra.Command, args []string) (err error) {
		if r.noWait && r.wait != 0 {
			return exit.Usagef("--wait and --no-wait exclude each other")
		}
		r.change, err = parse(args)
		return err
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		view, err := env.Admin.ClusterDetails(cmd.Context())
		if err != nil {
			return err
		}
		r.watcher = newClusterWatcher(env, view, cmd.ErrOrStderr())
		if r.change.newDisk != "" {
			return r.replaceDisk(cmd.Context(), view)
		}
		return r.run(cmd.Context(), view)
	}
	return cmd
}

func (r *changeRun) run(ctx context.Context, view admin.Cluster) (err error) {
	req := r.change.ChangeMembersRequest
	req.DryRun = true
	result := changeResult{DryRun: r.confirm.DryRun}
	// If the node at --api is being removed, direct all requests to a member that stays. Do this before the dry run, because a
	// node that is already leaving may exit at any time.
	if !r.noWait && !r.confirm.DryRun {
		if err := r.watcher.avoid(ctx, view, req.Remove); err != nil {
			return err
		}
	}
	if result.MemberChange, err = r.watcher.client().ChangeMembers(ctx, req); err != nil {
		return err
	}
	effect := changeEffect{change: r.change, before: view, after: result.MemberChange}
	r.warn(&result, effect.warnings()...)
	r.change.hasMoves = len(effect.moves()) > 0
	p := command.Preview{
		Print: func() error {
			return output.Print(r.c.Out, any(result), func(w io.Writer, _ any) { fmt.Fprintf(w, "would %s\n%s", r.change.describe(false), effect) })
		},
		Losses: effect.losses(),
	}
	if (len(p.Losses) > 0 || r.change.hasMoves) && !r.confirm.DryRun {
		fmt.Fprintf(r.cmd.ErrOrStderr(), "This will %s.\n%s", r.change.describe(false), effect)
	}
	if ok, err := r.confirm.Proceed(func() (command.Preview, error) { return p, nil }); !ok {
		return err
	}
	req.DryRun = false
	if r.watcher.sourceLeaving && len(view.Nodes) == 1 {
		if view, err = r.addFirst(ctx); err != nil {
			return err
		}
		req.Add = nil
	}
	if result.MemberChange, err = r.commit(ctx, view, req); err != nil {
		return err
	}
	hadLeft := len(stillMembers(view, r.change.Remove)) == 0 // true if an earlier run has removed the members
	result.NextSteps = r.change.nextSteps(result.Nodes, !r.noWait || hadLeft)
	if r.noWait {
		return r.print(result, "started to "+r.change.describe(false)+"; `posthouse cluster status` shows the progress")
	}
	if view, err = r.await(ctx, result.MemberChange); err != nil {
		return err
	}
	r.finish(&result, view)
	if r.change.placesShards() && len(view.Moves) > 0 {
		result.NextSteps = append(result.NextSteps, "Other moves are still blocked; `posthouse cluster status` gives the reasons.")
	}
	if url := r.watcher.client().URL; slices.Contains(r.watcher.leaving, r.watcher.first) {
		result.NextSteps = append(result.NextSteps, fmt.Sprintf("Use another member for --api, such as %s.", url))
	}
	return r.print(result, r.change.describe(true)+"; "+toleranceText(view))
}

// addFirst is the first step of replacing a cluster's only member: it adds the new node, and waits until that node is ready. The
// watcher can then poll the new node when the old node is removed and exits.
func (r *changeRun) addFirst(ctx context.Context) (view admin.Cluster, err error) {
	add := memberChange{Add: r.change.Add}
	change, err := r.watcher.client().ChangeMembers(ctx, add.ChangeMembersRequest)
	if err == nil {
		view, err = r.watcher.watch(ctx, r.wait, change.Version, add.pending)
	}
	if err != nil && ctx.Err() != nil {
		err = errors.New("interrupted")
	}
	if err != nil {
		return view, fmt.Errorf("%w\n%s has not been removed; keep it running. Once `posthouse cluster status` shows %s as a voter, "+
			"run `posthouse cluster remove %[2]s`", err, r.change.Remove[0], add.Add[0].Name)
	}
	return view, nil
}

// commit sends the change. The other members disconnect a node as soon as it is removed, so commit first drains the members that
// are to be removed and still have clients. --no-wait skips the drain.
func (r *changeRun) commit(ctx context.Context, view admin.Cluster, req admin.ChangeMembersRequest) (change admin.MemberChange, err error) {
	var drain []string
	for _, m := range view.Nodes {
		if slices.Contains(r.change.Remove, m.Name) && m.State != admin.MemberLeaving && m.Status != nil && m.Status.Clients > 0 {
			drain = append(drain, m.Name)
		}
	}
	note := ""
	if len(drain) > 0 && !r.noWait {
		note = fmt.Sprintf("\n%s may have been drained but not removed; repeat the command, or run `posthouse cluster resume`",
			strings.Join(drain, ", "))
		change, err = r.watcher.client().ChangeMembers(ctx, admin.ChangeMembersRequest{Drain: drain})
		if err == nil {
			_, err = r.watcher.watch(ctx, min(cmp.Or(r.wait, drainWait), drainWait), change.Version, func(view admin.Cluster) ([]string, error) {
				return pendingClients(view, drain), nil
			})
		}
		if errors.Is(err, admin.ErrConflict) || errors.Is(err, errUnfinished) {
			err = nil // A refused or unfinished drain does not stop the change. The removal itself disconnects the remaining clients.
		}
	}
	if err == nil {
		change, err = r.watcher.client().ChangeMembers(ctx, req)
	}
	if ctx.Err() != nil && err != nil {
		err = errors.New("interrupted; the cluster may have accepted the change, and repeating the command is safe")
	}
	if err != nil {
		return change, fmt.Errorf("%w%s", err, note)
	}
	return change, nil
}

// await watches the cluster until the change has finished, and returns the last view (the cluster's status).
func (r *changeRun) await(ctx context.Context, change admin.MemberChange) (admin.Cluster, error) {
	moves := moveProgress{planned: change.Moves, notYetLive: peerNames(r.change.Add), removed: r.change.Remove}
	leaving := r.change.Remove
	start := time.Now()
	view, err := r.watcher.watch(ctx, r.wait, change.Version, func(view admin.Cluster) ([]string, error) {
		leaving = stillMembers(view, r.change.Remove)
		lines, err := r.change.pending(view)
		if r.change.placesShards() {
			lines = append(moves.pending(view), lines...)
		}
		return lines, err
	})
	continues := "the cluster continues the work. To watch it, repeat the command or run `posthouse cluster status`"
	if len(leaving) > 0 {
		continues += "\n" + keepRunning(leaving)
	}
	switch {
	case err != nil && ctx.Err() != nil:
		return view, errors.New("interrupted; " + continues)
	case errors.Is(err, errUnfinished):
		return view, fmt.Errorf("%w\n%s", err, continues)
	case err == nil && len(r.change.arriving()) > 0:
		return r.awaitReadiness(ctx, view, readinessLimit(r.wait, time.Since(start))), nil
	}
	return view, err
}

// readinessLimit returns how long awaitReadiness may wait. wait is the value of --wait, and elapsed is how long the command has
// watched the change.
func readinessLimit(wait, elapsed time.Duration) time.Duration {
	if wait == 0 {
		return readinessWait
	}
	// If no time is left, poll once more. The result must be positive, because a limit of 0 would mean no limit.
	remaining := max(wait-elapsed, time.Nanosecond)
	return min(remaining, readinessWait)
}

// awaitReadiness waits until no member is still getting ready, and returns the latest view. finished is the view in which the
// change has finished. A new voter counts toward the tolerated failures only after the members have reported their connections to
// that voter. Without this wait, a cluster that has just grown to three members could report that it tolerates no failure.
func (r *changeRun) awaitReadiness(ctx context.Context, finished admin.Cluster, limit time.Duration) admin.Cluster {
	if len(pendingReadiness(finished)) == 0 {
		return finished
	}
	latest := finished
	// Ignore a timeout or any other error, because the change has finished. A member can stay unready for an unrelated reason,
	// such as a full disk.
	_, _ = r.watcher.watch(ctx, limit, finished.Version, func(view admin.Cluster) ([]string, error) {
		latest = view
		return pendingReadiness(view), nil
	})
	return latest
}

// replaceDisk guides the operator through `replace NAME`, which gives a member an empty data directory. The member list does not
// change.
func (r *changeRun) replaceDisk(ctx context.Context, view admin.Cluster) error {
	name := r.change.newDisk
	if err := checkNewDisk(view, name); err != nil {
		return err
	}
	result := changeResult{DryRun: r.confirm.DryRun,
		Version: view.Version, Replicas: view.Replicas, ToleratedBefore: view.FailuresTolerated}
	for _, m := range view.Nodes {
		result.Nodes = append(result.Nodes, admin.Peer{Name: m.Name, Raft: m.Raft, Router: m.Router})
	}
	if m, _ := view.Member(name); m.Status != nil && m.Status.ConfigMismatch != "" {
		r.warn(&result, fmt.Sprintf("%s was started with another member list; do not skip step 1", name))
	}
	fmt.Fprint(r.cmd.ErrOrStderr(), newDiskSteps(name, result.Nodes))
	if r.confirm.DryRun || r.noWait {
		result.ToleratedAfter = view.FailuresTolerated
		return r.print(result, "after step 3, run `posthouse cluster replace "+name+"` to wait for the copy")
	}
	view, err := r.await(ctx, result.MemberChange)
	if err != nil {
		return err
	}
	r.finish(&result, view)
	return r.print(result, name+" is a healthy voter with all its data; "+toleranceText(view))
}

// finish records in result that the change has finished. view is the cluster's latest status, whose number of tolerated failures
// replaces the prediction in result. If a member has arrived, finish also warns of each problem that the cluster still has, such
// as a blocked port between two new members. Such a problem can explain an unexpectedly low number.
func (r *changeRun) finish(result *changeResult, view admin.Cluster) {
	result.Finished = true
	result.ToleratedAfter = view.FailuresTolerated
	if len(r.change.arriving()) > 0 {
		r.warn(result, admin.Sentences(view.Problems())...)
	}
}

// warn prints the warnings to standard error, and adds them to result for the JSON output.
func (r *changeRun) warn(result *changeResult, warnings ...string) {
	result.Warnings = append(result.Warnings, warnings...)
	for _, warning := range warnings {
		fmt.Fprintln(r.cmd.ErrOrStderr(), "warning:", human.Escape(warning))
	}
}

func (r *changeRun) print(result changeResult, summary string) error {
	return output.Print(r.c.Out, result, func(w io.Writer, result changeResult) {
		fmt.Fprintln(w, summary)
		if len(result.NextSteps) > 0 {
			fmt.Fprintf(w, "\nNext:\n  %s\n", strings.Join(result.NextSteps, "\n  "))
		}
	})
}

func memberNames(view admin.Cluster) (names []string) {
	for _, m := range view.Nodes {
		names = append(names, m.Name)
	}
	return names
}

// stillMembers returns the given names that the view still lists as members.
func stillMembers(view admin.Cluster, names []string) []string {
	return slices.DeleteFunc(memberNames(view), func(name string) bool { return !slices.Contains(names, name) })
}
