package loss

import "github.com/posthouse/posthouse/waypoint/admin"

// OfManifest describes everything that applying a manifest drops or destroys.
func OfManifest(result *admin.ApplyResult) []string {
	losses := OfPolicy(&result.Effect)
	for _, rule := range result.BrokerRules {
		losses = append(losses, OfBrokerRule(rule)...)
		losses = append(losses, OfUnmatched(rule)...)
	}
	for _, change := range result.Changes {
		if change.Loss != "" {
			losses = append(losses, change.Loss)
		}
	}
	return losses
}

// ManifestDrops returns the number of messages that applying a manifest drops from backlogs, or deletes together with a backlog.
func ManifestDrops(result *admin.ApplyResult) uint64 {
	drops := PolicyDrops(&result.Effect)
	for _, change := range result.Changes {
		drops += change.Drops
	}
	return drops
}
