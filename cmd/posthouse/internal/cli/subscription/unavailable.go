package subscription

import (
	"fmt"
	"io"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// ifKnown returns a table's cell for one of a subscription's statistics. A backlog whose shard does not respond must
// not look empty.
func ifKnown(s *admin.Subscription, cell any) any {
	if s.Error != "" {
		return "?"
	}
	return cell
}

// warnOfMissingShards names each shard that has left a list without statistics.
func warnOfMissingShards(w io.Writer, all []admin.Subscription) {
	warned := map[uint32]bool{}
	for _, s := range all {
		for _, r := range s.BlockedReasons {
			if r.Reason == "no-quorum" && !warned[s.Shard] {
				warned[s.Shard] = true
				fmt.Fprintf(w, "warning: shard %d does not respond, so its backlogs are unknown; see `posthouse cluster status`\n", s.Shard)
			}
		}
	}
}
