package waypoint

// restoredNetwork is the Network of a node that was restored from a backup. Resolve finds no leaders until the node has formed
// its new cluster, because any leader before then belongs to the old cluster, whose messages the operator is about to discard.
type restoredNetwork struct {
	Network
	formed <-chan struct{}
}

func (n restoredNetwork) Resolve(address string) (node string, ok bool) {
	select {
	case <-n.formed:
		return n.Network.Resolve(address)
	default:
		return "", false
	}
}
