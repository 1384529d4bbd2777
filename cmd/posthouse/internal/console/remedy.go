package console

import (
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// finding is a reason why a subscription is blocked, with buttons for the possible remedies.
type finding struct {
	admin.BlockedReason
	Remedies []remedy
}

// remedy is a button. It either opens URL, or submits Action on the subscription's page.
type remedy struct {
	Label  string
	URL    string
	Action string
	level  auth.Level // the lowest access level, such as operator, that may use the button
}

// findings returns the blocked reasons of s, with the remedies that the user may use.
func (r *request) findings(s *admin.Subscription) (all []finding) {
	var offered []remedy // avoids duplicate buttons when several reasons concern the same message
	for _, reason := range s.BlockedReasons {
		remedies := slices.DeleteFunc(r.remedies(s, reason), func(m remedy) bool { return r.level < m.level || slices.Contains(offered, m) })
		offered = append(offered, remedies...)
		all = append(all, finding{reason, remedies})
	}
	return all
}

// MayPeek reports whether the user may read the messages of s. Templates call MayPeek only to hide links; the API enforces the
// permission.
func (r *request) MayPeek(s *admin.Subscription) bool {
	// Users without the role monitor see only their own subscriptions and queues, so such a user must own s.
	isOwn := s.Owner == r.User || !r.Monitor()
	return (isOwn || r.Operator()) && r.permissions.Check(auth.Receive, s.Address) == nil
}

// mayChange reports whether the user may seek in s and change its limits. s is nil for a new subscription.
func (r *request) mayChange(s *admin.Subscription) bool {
	return r.Operator() || (s != nil && s.Owner == r.User && !s.Bound && r.MayPeek(s))
}

// MayRequeue reports whether the user may requeue any dead letters, if only its own.
func (r *request) MayRequeue() bool { return r.Operator() || r.permissions.UsesMessaging() }

func (r *request) remedies(s *admin.Subscription, reason admin.BlockedReason) []remedy {
	action := func(label, name string) remedy { return remedy{Label: label, Action: name, level: auth.Operator} }
	open := func(label, url string) remedy { return remedy{Label: label, URL: url, level: auth.Monitor} }
	resume := action("Resume", "resume")
	skip := action(fmt.Sprintf("Skip message %d…", reason.Seq), "skip")
	limits := remedy{Label: "Change the limits", URL: "#limits", level: auth.Operator}
	if r.mayChange(s) {
		limits.level = auth.LoggedIn
	}
	clients := open("Show the clients", pageURL("connections", "address", s.Address))
	var view []remedy
	if reason.Seq != 0 && r.MayPeek(s) {
		url := pageURL("message", "name", s.Name, "id", s.ID, "seq", reason.Seq)
		view = []remedy{{Label: fmt.Sprint("View message ", reason.Seq), URL: url, level: auth.LoggedIn}}
	}
	switch reason.Reason {
	case "paused":
		return []remedy{resume}
	case "suspended":
		return []remedy{limits, resume}
	case "poison", "held", "backoff":
		limits.Label = "Set max-deliveries"
		return append(view, skip, limits)
	case "too-large", "unselected":
		return append(view, skip)
	case "dropping":
		return []remedy{limits, clients}
	case "rejecting", "full", "disk":
		return []remedy{limits, action("Purge…", "purge")}
	case "consumer-busy", "unacknowledged", "reserved", "slow-reader", "slow-consumer", "parked":
		return append(view, clients)
	case "not-a-queue":
		return []remedy{open("Open the policy", pageURL("policy")), action("Delete…", "delete")}
	case "no-messages-yet":
		return []remedy{open("Show the addresses in use", pageURL("addresses"))}
	case admin.ReasonBroker:
		return []remedy{open("Show the broker rules", pageURL("brokers"))}
	case "dead-letters":
		return []remedy{{Label: "Show the dead-letter queues", URL: pageURL("dead-letters"), level: auth.LoggedIn}}
	}
	return view
}

// subjectLink returns a link to the page that shows what a cluster condition is about, such as a subscription or a node.
func subjectLink(c admin.Condition) remedy {
	switch {
	case c.Subscription != "":
		return remedy{Label: "Show " + c.Subscription, URL: pageURL("subscription", "name", c.Subscription, "id", c.SubscriptionID)}
	case c.Kind == admin.Dropping, c.Kind == admin.Rejecting:
		return remedy{Label: "Show the subscriptions at risk", URL: pageURL("subscriptions", "sort", "risk")}
	case c.Kind == admin.RuleStalled:
		return remedy{Label: "Show the broker rules", URL: pageURL("brokers")}
	case c.Kind == admin.LinkBroken:
		return remedy{Label: "Show the network", URL: pageURL("network")}
	case c.Node != "":
		return remedy{Label: "Show node " + c.Node, URL: pageURL("") + "#node-" + c.Node}
	}
	// The remaining conditions are about several members, or about the whole cluster.
	return remedy{Label: "Show the members", URL: pageURL("") + "#members"}
}
