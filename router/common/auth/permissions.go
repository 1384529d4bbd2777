package auth

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// Action is something that a user does with an address.
type Action uint8

// The actions that a Role permits.
const (
	Send        Action = iota // publish
	Receive                   // consume from a topic, a queue or an existing durable subscription
	Create                    // create a durable subscription
	CreateQueue               // auto-create a queue
	Forward                   // bring in another cluster's messages, with their user-ids and gap reports
	numActions
)

// String returns the action's name in the CLI and the API.
func (a Action) String() string {
	return [...]string{"send", "receive", "create", "create-queue", "forward"}[a]
}

// Permissions describes what one principal (a user or a router) may do at one node, under one version of the State. A Permissions
// is immutable.
type Permissions struct {
	// User is the user's name. The name is Anonymous for a client that has not logged in, and empty if the principal is a router.
	User string
	// Roles are the user's roles.
	Roles []string
	// Level is the user's access to the admin API; 0 if the user does not exist.
	Level Level

	patterns [numActions][]string // by Action, with UserVariable replaced by the user's name
	anyUser  bool                 // may send messages in the name of any user that the grants allow
	via      []hop                // the routers between the principal and the cluster, except the trusted ones
}

// hop is a router that is not a cluster member, together with its Grant. The grant lists the users and addresses that are allowed
// through that router, whatever the users' roles permit.
type hop struct {
	router string
	grant  *Grant
}

var (
	everywhere    = []string{"#"}
	administrator = &Role{Send: everywhere, Receive: everywhere, Create: everywhere, CreateQueue: everywhere, Forward: everywhere}
)

// unrestricted returns permissions that allow everything. Guard.through then adds the limits of the routers' grants.
func unrestricted(user string) *Permissions {
	return &Permissions{User: user, Level: Administrator, patterns: administrator.patterns(), anyUser: true}
}

// permissions returns the union of a user's roles. An unknown user may do nothing.
func (s *State) permissions(name string) *Permissions {
	p, user := &Permissions{User: name}, s.Users[name]
	if user == nil {
		return p
	}
	p.Roles = user.Roles
	p.Level = LoggedIn
	for _, roleName := range user.Roles {
		level, _ := BuiltInRole(roleName)
		p.Level = max(p.Level, level)
		role := s.Roles[roleName]
		if level == Administrator {
			role = administrator
		} else if role == nil {
			continue
		}
		for action, patterns := range role.patterns() {
			for _, pattern := range patterns {
				if appliesTo(pattern, name) {
					p.patterns[action] = append(p.patterns[action], strings.ReplaceAll(pattern, UserVariable, name))
				}
			}
		}
	}
	return p
}

// CountReceivers returns the number of users whose roles permit them to receive from some address.
func (s *State) CountReceivers() (count int) {
	for name := range s.Users {
		if len(s.permissions(name).patterns[Receive]) > 0 {
			count++
		}
	}
	return count
}

// CheckReceive returns an error unless a user's roles permit receiving from a canonical address.
func (s *State) CheckReceive(user, address string) error {
	return s.permissions(user).Check(Receive, address)
}

// appliesTo reports whether a role's pattern is safe to expand for a user. It is unsafe if replacing UserVariable with the name
// would give access to another user's addresses.
func appliesTo(pattern, name string) bool {
	// For user "a.b", "${user}.#" would expand to "a.b.#", whose addresses belong to user "a" through "a.#".
	nests := strings.Contains(name, ".") && strings.Contains(pattern, UserVariable+".")
	// A comma separates the addresses of a list. So for user "a,b", "${user}/#" would expand to "a,b/#", which means the address
	// "a" and all addresses of user "b".
	splits := model.IsList(name) && strings.Contains(pattern, UserVariable)
	return !nests && !splits
}

// MayBackUp reports whether the principal may create a backup.
func (p *Permissions) MayBackUp() bool {
	return p.Level >= Administrator || slices.Contains(p.Roles, BackupRole)
}

// Check returns an error unless the action is permitted on address, which must be in canonical form. The error explains the
// remedy. If address is a comma-separated list, the action must be permitted on every element.
func (p *Permissions) Check(action Action, address string) error {
	for element := range model.Elements(address) {
		if err := p.checkElement(action, element); err != nil {
			return err
		}
	}
	return nil
}

// CheckBacklog returns an error unless the principal may receive from the addresses of a subscription's older messages. An
// address that is removed from a subscription leaves its messages in the backlog, so consumers still need permission for that
// address. The list is empty if there are no such messages.
func (p *Permissions) CheckBacklog(addresses string) error {
	if addresses == "" {
		return nil
	}
	if err := p.Check(Receive, addresses); err != nil {
		return fmt.Errorf("the subscription still has messages from before an address was removed, and %w; "+
			"allow that address until they are consumed and no dropped one is kept (see `posthouse subscription drops`), "+
			"or erase the whole backlog with `posthouse subscription purge`", err)
	}
	return nil
}

func (p *Permissions) checkElement(action Action, address string) error {
	if action == Receive && model.IsUnbound(address) {
		// A queue that is bound to RabbitMQ-style exchanges gets a placeholder address when it loses its last binding. Allow the
		// placeholder, so that the queue's consumers stay attached. That exposes nothing, because no client can send to the
		// placeholder.
		return nil
	}
	if !matchAny(p.patterns[action], address) {
		verb := [...]string{"send to", "receive from", "create a durable subscription on", "create the queue", "forward to"}[action]
		if model.IsPattern(address) {
			return fmt.Errorf("user %q may not %s %.200q: none of its roles has the %s permission on every address that the "+
				"pattern can match; use a narrower pattern", p.User, verb, address, action)
		}
		return fmt.Errorf("user %q may not %s %.200q: none of its roles has the %s permission there", p.User, verb, address, action)
	}
	for _, h := range p.via {
		if !h.grant.AllowsAddress(address) {
			if model.IsPattern(address) {
				return fmt.Errorf("router %s is not granted every address that %.200q can match; see `posthouse router ls`", h.router, address)
			}
			return fmt.Errorf("router %s is not granted the address %.200q; see `posthouse router ls`", h.router, address)
		}
	}
	creates := action == Create || action == CreateQueue
	if creates && p.User != "" {
		// The routers' grants must also list the user who creates something. Check that here, because an anonymous client can
		// connect even if the grants do not list the user Anonymous.
		return p.CheckUser(p.User)
	}
	return nil
}

// CheckUser returns an error unless the principal may act as user, which means owning that user's subscriptions, or naming that
// user in the user-id of a message.
func (p *Permissions) CheckUser(user string) error {
	if user != p.User && !p.anyUser {
		return fmt.Errorf("user %q may not act as %.200q", p.User, user)
	}
	for _, h := range p.via {
		if !h.grant.AllowsUser(user) {
			return fmt.Errorf("router %s is not granted the user %.200q; see `posthouse router ls`", h.router, user)
		}
	}
	return nil
}

// CheckUserID applies CheckUser to the user-id of a scanned message (AMQP 3.2.4). An absent or empty user-id is allowed.
func (p *Permissions) CheckUserID(s *amqp.Sections) error {
	field, err := s.Property(amqp.PropertyUserID)
	if field == nil || err != nil {
		return err
	}
	switch id, ok := field.Binary(); {
	case !ok:
		return errors.New("the message's user-id is not binary")
	case len(id) == 0 || (string(id) == p.User && len(p.via) == 0):
		return nil
	default:
		if err := p.CheckUser(string(id)); err != nil {
			return fmt.Errorf("the message's user-id is not the sender's: %w", err)
		}
		return nil
	}
}

// CheckForwarded returns an error unless the principal may forward a scanned message from another cluster to an address.
// Forwarding needs the Forward permission in addition to Send, even if the user-id is the sender's own. That is because a
// forwarded message can do more than an ordinary one: it can tell subscribers that messages were dropped (a gap report), and the
// store keeps a long-lived record in memory to detect its duplicates.
func (p *Permissions) CheckForwarded(address string, s *amqp.Sections) error {
	if p.Unlimited() {
		return nil
	}
	if err := p.Check(Send, address); err != nil {
		return err
	}
	if err := p.Check(Forward, address); err != nil {
		return err
	}
	// A forwarder may use any user-id, but the grants of the routers in p.via still apply.
	forwarder := Permissions{User: p.User, anyUser: true, via: p.via}
	return forwarder.CheckUserID(s)
}

// CheckMessage is like CheckUserID, but takes an encoded message, whose body may be incomplete or missing. It checks as many
// sections as can be decoded.
func (p *Permissions) CheckMessage(payload []byte) error {
	var s amqp.Sections
	if complete, err := s.ScanHead(payload); err == nil && !complete {
		_ = s.Scan(payload) // ScanHead found no body, so scan the payload as a whole message
	}
	return p.CheckUserID(&s)
}

// Unlimited reports whether the principal may do everything, so that permission checks can be skipped.
func (p *Permissions) Unlimited() bool { return p.anyUser && len(p.via) == 0 }

// UsesMessaging reports whether the principal may send to or receive from any address at all.
func (p *Permissions) UsesMessaging() bool { return len(p.patterns[Send])+len(p.patterns[Receive]) > 0 }

// Patterns returns the address patterns of the user's roles for an action.
func (p *Permissions) Patterns(action Action) []string { return slices.Clone(p.patterns[action]) }
