package waypoint

// restoredNetwork is the Network of a node that was restored from a backup. Resolve finds no leaders until the node has formed
// its new cluster. Any leader before then belongs to the old cluster, and messages sent to that leader would be lost when the
// operator discards the old cluster.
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
