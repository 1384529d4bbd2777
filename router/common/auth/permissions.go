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
	Forward                   // forward messages from another cluster, with their user-ids and gaps
	numActions
)

// String returns the name of the Role's field, as in the CLI and the API.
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
	via      []hop                // the routers between the principal and the cluster that a Grant limits
}

// hop is a router that is limited by a grant.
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

// appliesTo reports whether a user's name can safely replace UserVariable in a role's pattern.
func appliesTo(pattern, name string) bool {
	// With "${user}.#", the addresses of user "a.b" would be a subset of the addresses of user "a".
	nests := strings.Contains(name, ".") && strings.Contains(pattern, UserVariable+".")
	// For user "a,b", "${user}/#" would expand to "a,b/#", which lists the address "a" and all addresses of user "b".
	splits := model.IsList(name) && strings.Contains(pattern, UserVariable)
	return !nests && !splits
}

// MayBackUp reports whether the principal may create a backup.
func (p *Permissions) MayBackUp() bool {
	return p.Level >= Administrator || slices.Contains(p.Roles, BackupRole)
}

// Check returns an error, which explains the remedy, unless the action on a canonical address is permitted. If address is a list,
// the action must be permitted on every element.
func (p *Permissions) Check(action Action, address string) error {
	for element := range model.Elements(address) {
		if err := p.checkElement(action, element); err != nil {
			return err
		}
	}
	return nil
}

// CheckBacklog returns an error unless the principal may receive the messages that a subscription stored before its addresses
// were edited. addresses lists the addresses that such messages may have, and is empty if there are no such messages.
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
		// No client can send to this placeholder address, and a queue's consumers must survive the removal of the last binding.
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
		return p.CheckUser(p.User) // This check matters for anonymous clients, whom the router's Grant may not allow.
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
// Forwarding needs both the Send and the Forward permission, regardless of the message's user-id, because a forwarded message can
// report drops, and takes long-lived memory in the store.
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

// CheckMessage is like CheckUserID, but takes an encoded message, or only the head of the message. It checks as many sections as
// can be decoded.
func (p *Permissions) CheckMessage(payload []byte) error {
	var s amqp.Sections
	if complete, err := s.ScanHead(payload); err == nil && !complete {
		_ = s.Scan(payload) // the message has no body
	}
	return p.CheckUserID(&s)
}

// Unlimited reports whether every check passes.
func (p *Permissions) Unlimited() bool { return p.anyUser && len(p.via) == 0 }

// UsesMessaging reports whether the principal may send to or receive from any address at all.
func (p *Permissions) UsesMessaging() bool { return len(p.patterns[Send])+len(p.patterns[Receive]) > 0 }

// Patterns returns the address patterns of the user's roles for an action.
func (p *Permissions) Patterns(action Action) []string { return slices.Clone(p.patterns[action]) }
