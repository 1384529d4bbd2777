package subscription

import (
	"fmt"
	"io"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// ifKnown returns cell, which shows one of the subscription's statistics, or "?" if the shard did not respond. An unknown backlog
// must not look empty.
func ifKnown(s *admin.Subscription, cell any) any {
	if s.Error != "" {
		return "?"
	}
	return cell
}

// warnOfMissingShards prints one warning for each shard that did not supply the statistics of a listed subscription.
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
