package cluster

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// minZones is the smallest number of zones with which a quorum can survive the loss of any one zone.
const minZones = 3

// assignZones sets the members' zones from the value of --zones, which must name every member or be empty.
func assignZones(members []member, zones []string) error {
	for _, text := range zones {
		name, zone, _ := strings.Cut(strings.TrimSpace(text), "=")
		i := slices.IndexFunc(members, func(m member) bool { return m.Name == name })
		switch {
		case zone == "":
			return exit.Usagef("--zones: %q is not NAME=ZONE; for example --zones a=rack-1,b=rack-2,c=rack-3", text)
		case i < 0:
			return exit.Usagef("--zones: %q is not one of the new nodes; use the names in --nodes or --add", name)
		case members[i].Zone != "":
			return exit.Usagef("--zones: duplicate name %q", name)
		}
		if err := config.CheckZone(zone); err != nil {
			return exit.Usagef("--zones: %v", err)
		}
		members[i].Zone = zone
	}
	for _, m := range members {
		if len(zones) > 0 && m.Zone == "" {
			return exit.Usagef("--zones: node %s has no zone; add %[1]s=ZONE", m.Name)
		}
	}
	return nil
}

// warnOfZones warns if the loss of one zone can stop the cluster. The list has each node's zone, or "" if the node has none.
func warnOfZones(stderr io.Writer, zones []string, plan shardPlan) {
	inZone := map[string]int{}
	for _, zone := range zones {
		inZone[zone]++
	}
	switch unset := inZone[""]; {
	case unset == len(zones) && plan.Replicas == 0:
		// No warning is needed, because every member stores every shard, and the operator has not asked for zones.
	case unset > 0:
		fmt.Fprintf(stderr, "warning: no zone is set for %s, so the replicas of a shard may share a rack or data center; "+
			"set zone in each node's %s\n", human.Plural(unset, "node"), configFileName)
	case len(inZone) < minZones:
		fmt.Fprintf(stderr, "warning: the nodes are in only %s, so losing one zone can stop the cluster; use at least %d\n",
			human.Plural(len(inZone), "zone"), minZones)
	default:
		// Warn of a zone that has at least half of the nodes. The meta group has a replica on every member, so meta loses its
		// quorum with such a zone, however the shards are placed.
		for _, zone := range slices.Sorted(maps.Keys(inZone)) {
			if 2*inZone[zone] >= len(zones) {
				fmt.Fprintf(stderr, "warning: zone %s has %d of the %d nodes, so the others are no quorum if it fails; "+
					"put fewer than half into each zone\n", zone, inZone[zone], len(zones))
			}
		}
	}
}
