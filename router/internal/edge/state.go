package edge

// State persists what an edge router needs in order to serve its own clients while it is disconnected from the cluster. No method
// blocks.
type State interface {
	// Policies returns the last document given to SetPolicies, or nil. An edge without policies cannot distinguish topics from
	// queues, so while disconnected it rejects publishes to both.
	Policies() []byte
	SetPolicies(document []byte) error
	// Durable reports whether messages to the address must be stored, as last recorded by SetDurable.
	Durable(address string) bool
	SetDurable(address string, durable bool)
	// CountPartitioned counts a message that cannot reach the cluster, and goes only to the edge's own clients. The count lets
	// durable subscriptions report later that they may have missed messages. If CountPartitioned returns false, the publish must
	// wait. The function given to OnChange is called when a retry may succeed.
	CountPartitioned(address string) bool
	OnChange(func())
	// Report sends the counts of CountPartitioned to the cluster. It is called periodically while the edge is
	// connected.
	Report()
}

// SetState sets the edge's persistent state, and loads the policies from s. SetState must be called before Run.
func (u *Uplink) SetState(s State) error {
	document := s.Policies()
	u.state = s
	u.hasPolicies.Store(document != nil)
	if document == nil {
		return nil
	}
	p, err := u.cfg.DecodePolicies(document)
	if err == nil {
		u.policies.Store(&p)
	}
	return err
}

// noState is the state of an edge in a network that stores no messages.
type noState struct{}

func (noState) Policies() []byte             { return nil }
func (noState) SetPolicies([]byte) error     { return nil }
func (noState) Durable(string) bool          { return false }
func (noState) SetDurable(string, bool)      {}
func (noState) CountPartitioned(string) bool { return true }
func (noState) OnChange(func())              {}
func (noState) Report()                      {}
