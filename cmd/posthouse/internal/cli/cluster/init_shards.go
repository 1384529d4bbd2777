package cluster

import (
	"fmt"
	"io"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

const (
	maxMembers = 7

	// The defaults for a cluster that is meant to grow. Twelve shards divide evenly among 3, 4 or 6 members, and also within a
	// zone of 1, 2 or 3 members. More shards would use more CPU when idle, and leave each shard less memory.
	growingShards   = 12
	growingReplicas = 3
)

// shardFlags holds the flags of cluster init that decide cluster.shards and cluster.replicas.
type shardFlags struct {
	set      *pflag.FlagSet
	growTo   int
	shards   int
	replicas int
}

// shardPlan says how many shards a cluster has, and how many members store each shard.
type shardPlan struct {
	Shards   int `json:"shards"`
	Replicas int `json:"replicas"` // 0: every member stores every shard

	members int    // the number of members that the cluster may grow to
	reason  string // explains the number of shards to the operator
}

func (s *shardFlags) declare(set *pflag.FlagSet) {
	s.set = set
	set.IntVar(&s.growTo, "grow-to", 0, "choose shards and replicas for a cluster that may grow to `N` members, at most 7")
	set.IntVar(&s.replicas, "replicas", 0, "store each shard on `N` members: 3, 5, or 0 for all (default 0, or 3 with --grow-to above 3)")
	set.IntVar(&s.shards, "shards", 0, "create `N` shards; this can never be changed (default 3, or 12 for a cluster that grows)")
}

// given reports whether any of the flags is on the command line.
func (s *shardFlags) given() bool {
	return s.set.Changed("grow-to") || s.set.Changed("replicas") || s.set.Changed("shards")
}

// check returns a usage error if a flag is out of range for a cluster that starts with the given number of nodes.
func (s *shardFlags) check(nodes int) error {
	if err := config.CheckReplicas(s.replicas); err != nil {
		return exit.Usagef("--replicas: %v", err)
	}
	switch {
	case nodes > maxMembers:
		return exit.Usagef("--nodes: %d nodes are too many; list at most %d", nodes, maxMembers)
	case s.set.Changed("grow-to") && (s.growTo < nodes || s.growTo > maxMembers):
		return exit.Usagef("--grow-to: %d is not between %d, the number of --nodes, and %d, the largest cluster", s.growTo, nodes, maxMembers)
	case s.set.Changed("shards") && (s.shards < 1 || s.shards > config.MaxShards):
		return exit.Usagef("--shards: %d is not between 1 and %d; omit it, and let --grow-to choose", s.shards, config.MaxShards)
	case s.replicas > max(nodes, s.growTo):
		return exit.Usagef("--replicas: %d replicas need as many members; list more --nodes, or pass --grow-to %[1]d", s.replicas)
	}
	return nil
}

// plan returns the shardPlan for a cluster that starts with the given number of nodes, using defaults for absent flags.
func (s *shardFlags) plan(nodes int) (shardPlan, error) {
	if err := s.check(nodes); err != nil {
		return shardPlan{}, err
	}
	p := shardPlan{Replicas: s.replicas, members: max(nodes, s.growTo)}
	if !s.set.Changed("replicas") && s.growTo > growingReplicas {
		p.Replicas = growingReplicas
	}
	// Refuse an even number of nodes, because 4 nodes, for example, tolerate no more failures than 3. The exception is a cluster
	// with more nodes than replicas, where the extra node adds disk space.
	if nodes%2 == 0 && !p.spreadsOver(nodes) {
		return p, exit.Usagef("--nodes: %d nodes tolerate no more failures than %d; list an odd number, usually 3, "+
			"or 4 or 6 with --replicas 3", nodes, nodes-1)
	}

	// Without --grow-to, assume the largest cluster, because the number of shards cannot be raised later.
	largest := maxMembers
	if s.growTo > 0 {
		largest = s.growTo
	}
	switch {
	case s.shards > 0:
		p.Shards = s.shards
		p.reason = "as --shards says"
	case p.spreadsOver(largest):
		p.Shards = growingShards
		p.reason = "because they divide evenly among 3, 4 and 6 members, and nearly so among 5 and 7"
	default:
		p.Shards = config.DefaultShards
		p.reason = "which is the default"
	}
	return p, nil
}

// spreadsOver reports whether, in a cluster of the given size, each shard is on only some of the members.
func (p shardPlan) spreadsOver(members int) bool { return p.Replicas > 0 && members > p.Replicas }

func (p shardPlan) printShards(w io.Writer) {
	fmt.Fprintf(w, "\nThe cluster has %s, %s.\n", human.Plural(p.Shards, "shard"), p.reason)
	fmt.Fprintln(w, "That number cannot be changed after the first start, not even by a restore.")
	if p.Replicas == 0 {
		fmt.Fprintln(w, "Every member stores every shard. If you may need more space than one disk has, start over with --grow-to.")
		return
	}
	fmt.Fprintf(w, "Each shard is stored on %d members, and tolerates the failure of %d of them.\n", p.Replicas, p.Replicas/2)
	if p.spreadsOver(p.members) {
		fmt.Fprintf(w, "With %d members, each stores %d%% of the shards on average.\n", p.members, 100*p.Replicas/p.members)
	}
}
