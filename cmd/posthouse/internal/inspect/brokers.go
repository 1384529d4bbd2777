package inspect

import (
	"context"
	"math"
	"slices"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// Brokers returns the external brokers and the broker rules, as this member knows them. It asks all reachable interior routers
// for the state of their bridges. A bridge is one direction of a rule, at the node that runs the rule.
func (s *Service) Brokers(ctx context.Context) (admin.BrokerList, error) {
	if !s.cfg.Node.Waypoint {
		return admin.BrokerList{}, admin.Errorf(admin.ErrInvalid, "node %s does not know the brokers; ask a cluster member", s.name)
	}
	ctx, cancel := context.WithTimeout(ctx, detailsTimeout)
	defer cancel()
	list := s.cfg.Waypoint.Brokers()
	var nodes []bridgesByRule
	nodes, list.Unreachable = callInterior[bridgesByRule](ctx, s, opLocalBridges)
	for i := range list.Rules {
		rule := &list.Rules[i]
		for _, direction := range rule.Directions() {
			var found []admin.Bridge
			for _, node := range nodes {
				found = append(found, node[rule.Name]...)
			}
			if found = slices.DeleteFunc(found, func(b admin.Bridge) bool { return b.Direction != direction }); len(found) == 0 {
				found = []admin.Bridge{{Direction: direction, State: admin.BridgeUnassigned}}
				if rule.Disabled {
					found[0].State = admin.BridgeDisabled
				}
			}
			rule.Bridges = append(rule.Bridges, found...)
		}
	}
	return list, nil
}

type bridgesByRule map[string][]admin.Bridge

func (s *Service) localBridges(context.Context, none) (bridgesByRule, error) {
	all := bridgesByRule{}
	for _, b := range s.router.Bridges() {
		all[b.Rule] = append(all[b.Rule], admin.Bridge{
			Direction: b.Direction, State: string(b.State), Since: b.Since.UTC(), Node: s.name, URL: b.URL,
			LastError: b.LastError, LastErrorTime: b.LastErrorTime.UTC(),
			Unsettled: b.Unsettled, Accepted: b.Accepted, Discarded: b.Discarded, Refused: b.Refused, Looped: b.Looped,
			Notes: b.Notes,
			Rate:  admin.Rate{Messages: math.Round(b.MessageRate*10) / 10, Bytes: math.Round(b.ByteRate)},
		})
	}
	return all, nil
}
