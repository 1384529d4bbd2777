package node

import (
	"time"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/model"
)

// unconfirmed is since when this node goes by policies that the cluster may have changed; nil: it knows of every change.
func (n *Node) unconfirmed() *time.Time {
	at := n.router.Alone()
	if st := n.waypoint.Store(); st != nil {
		if ago := st.PartitionedFor(); ago > 0 {
			at = time.Now().Add(-ago)
		}
	}
	if at.IsZero() {
		return nil
	}
	at = at.UTC().Truncate(time.Millisecond)
	return &at
}

// lastPolicy is what a node that is cut off goes by; nil: it is not cut off, or knows of none.
func (n *Node) lastPolicy() (*model.Policy, error) {
	if st := n.waypoint.Store(); st != nil {
		if !n.waypoint.ClientStatus().Partitioned {
			return nil, nil
		}
		return model.DecodePolicy(st.Policies())
	}
	if told, ok := n.router.Told().(store.PolicyView); ok && !n.router.Alone().IsZero() {
		return told.Policy, nil
	}
	return nil, nil
}
