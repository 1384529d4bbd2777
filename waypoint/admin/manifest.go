package admin

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
)

// PathManifest is the path of the cluster's manifest.
const PathManifest = "/v1/manifest"

// The sections of a manifest. The names are the top-level keys of a manifest file.
const (
	SectionDefault       = "default"
	SectionPolicies      = "policies"
	SectionDefaultUser   = "default-user"
	SectionRoles         = "roles"
	SectionIssuers       = "issuers"
	SectionUsers         = "users"
	SectionRouters       = "routers"
	SectionSubscriptions = "subscriptions"
	SectionQueues        = "queues"
	SectionBrokers       = "brokers"
	SectionBrokerRules   = "broker-rules"

	SectionRevokedCertificates = "revoked-certificates"
)

// Sections returns the names of all sections.
func Sections() []string {
	return []string{
		SectionDefault, SectionPolicies, SectionDefaultUser, SectionRoles, SectionIssuers, SectionUsers, SectionRouters,
		SectionSubscriptions, SectionQueues, SectionBrokers, SectionBrokerRules, SectionRevokedCertificates,
	}
}

// policySections returns the sections that hold the policy. SectionUsers is among them, because the users' caps are part of the
// policy.
func policySections() []string {
	return []string{SectionDefault, SectionPolicies, SectionDefaultUser, SectionUsers}
}

// Manifest describes the desired configuration of a cluster. Each object in a manifest is complete: a field that the object omits
// becomes unset.
type Manifest struct {
	Sections []string `json:"sections" doc:"The sections to apply, named as in a manifest file. Other sections stay unchanged."`

	Policy        PolicyDocument              `json:"policy" doc:"As in get-policy: default, policies, default-user, and the users' caps."`
	Roles         []CreateRoleRequest         `json:"roles,omitempty" doc:"The roles that are not built in."`
	Issuers       []ManifestIssuer            `json:"issuers,omitempty" doc:"The token issuers."`
	Users         []ManifestUser              `json:"users,omitempty" doc:"The users. If the list is empty, no user is pruned."`
	Routers       []RouterGrant               `json:"routers,omitempty" doc:"The router grants."`
	Subscriptions []CreateSubscriptionRequest `json:"subscriptions,omitempty" doc:"Durable subscriptions, with the operator's limits."`
	Queues        []ManifestQueue             `json:"queues,omitempty" doc:"Queues, with the operator's limits."`
	Brokers       []ManifestBroker            `json:"brokers,omitempty" doc:"The external brokers."`
	BrokerRules   []model.BrokerRule          `json:"brokerRules,omitempty" doc:"The broker rules."`

	RevokedCertificates []RevokedCertificate `json:"revokedCertificates,omitempty" doc:"Client certificates to revoke. They are never pruned."`
}

// HasOnlyPolicy reports whether the manifest describes parts of the policy, and nothing else.
func (m *Manifest) HasOnlyPolicy() bool {
	isOther := func(section string) bool { return !slices.Contains(policySections(), section) }
	return len(m.Sections) > 0 && len(m.Users) == 0 && !slices.ContainsFunc(m.Sections, isOther)
}

// Secret is a password or a PEM text in a manifest. The zero value means that there is no secret.
type Secret struct {
	Value string `json:"value,omitempty" doc:"The secret. No response contains it."`
	Keep  bool   `json:"keep,omitempty" doc:"Keep the cluster's secret, which must exist."`
}

// ManifestUser is a user in a manifest. The user's caps are in Manifest.Policy.
type ManifestUser struct {
	Name        string   `json:"name" doc:"User name."`
	Roles       []string `json:"roles,omitempty" doc:"The user's roles."`
	Password    Secret   `json:"password,omitzero" doc:"Absent if the user logs in only with a client certificate or a token."`
	OldPassword Secret   `json:"oldPassword,omitzero" doc:"A second valid password, while clients move to the first."`

	Logins []Login `json:"logins,omitempty" doc:"The issuer tokens that can log in as this user."`
}

// ManifestQueue is a queue in a manifest.
type ManifestQueue struct {
	Address string       `json:"address" doc:"The queue's address."`
	Limits  model.Limits `json:"limits,omitzero" doc:"Limits that override the policy's defaults."`
}

// ManifestBroker is an external broker in a manifest.
type ManifestBroker struct {
	Name        string   `json:"name" doc:"The broker's name."`
	URLs        []string `json:"urls" doc:"amqp:// or amqps:// URLs of the broker's nodes."`
	Site        string   `json:"site,omitempty" doc:"This cluster's name at a hub."`
	Hostname    string   `json:"hostname,omitempty" doc:"The hostname in the open frame."`
	User        string   `json:"user,omitempty" doc:"The user that logs in."`
	Password    Secret   `json:"password,omitzero" doc:"That user's password."`
	CA          Secret   `json:"ca,omitzero" doc:"PEM certificates that verify the broker."`
	Certificate Secret   `json:"certificate,omitzero" doc:"A PEM client certificate."`
	Key         Secret   `json:"key,omitzero" doc:"The certificate's PEM private key."`
}

// Manifest returns the cluster's current configuration as a manifest. Each secret has Keep set instead of a Value, so applying
// the manifest changes nothing.
func (c *Client) Manifest(ctx context.Context) (Manifest, error) {
	return call[Manifest](ctx, c, http.MethodGet, PathManifest, nil)
}

// ApplyRequest is the request of Client.Apply.
type ApplyRequest struct {
	Manifest Manifest `json:"manifest" secret:"true" doc:"The desired state."`
	Prune    bool     `json:"prune,omitempty" doc:"Also delete the objects that its sections do not list."`
	Plan     string   `json:"plan,omitempty" doc:"The plan from a dry run. If the changes now differ from it, the request is a conflict."`
	DryRun   bool     `json:"-" query:"dry-run" doc:"Report the changes and their effect, and change nothing."`

	Delete ObjectRef `json:"delete,omitzero" doc:"One object to delete, as pruning would. The manifest must then be empty."`
}

// The kinds of objects that an ObjectRef can name. These constants are also values of Change.Kind.
const (
	KindBroker     = "broker"
	KindBrokerRule = "broker-rule"
	KindRouter     = "router"
)

// ObjectRef identifies a broker, a broker rule or a router grant.
type ObjectRef struct {
	Kind string `json:"kind" enum:"broker,broker-rule,router" doc:"Its kind."`
	Name string `json:"name" doc:"Its name."`
}

// Apply validates a whole manifest, and then changes the cluster to match the manifest. Apply does not ask for confirmation
// before a change drops messages, so use req.DryRun to see such drops first. Repeating a request is safe.
//
// Check [ApplyResult.Err] as well as the returned error: an invalid manifest, and a failure after the first change, are reported
// in the result, with the details. If the manifest would change the policy and has an outdated policy version, Apply fails with
// [ErrConflict].
func (c *Client) Apply(ctx context.Context, req ApplyRequest) (ApplyResult, error) {
	return call[ApplyResult](ctx, c, http.MethodPost, PathManifest, req)
}

// ApplyResult describes what applying a manifest has done, or would do in a dry run.
type ApplyResult struct {
	DryRun    bool      `json:"dryRun,omitempty" doc:"Nothing was changed."`
	Error     string    `json:"error,omitempty" doc:"Why the manifest was not applied, or only in part."`
	Condition string    `json:"condition,omitempty" doc:"The AMQP error condition of that error."`
	Problems  []Problem `json:"problems,omitempty" doc:"Errors in the manifest. If there are any, nothing was changed."`
	Plan      string    `json:"plan,omitempty" doc:"Identifies the list of changes."`
	Changes   []Change  `json:"changes" doc:"One for each object that is listed or pruned."`
	Warnings  []string  `json:"warnings,omitempty" doc:"Settings that are valid, but may be unintended."`

	Effect      PolicyChange       `json:"effect,omitzero" doc:"The joint effect of the new policy and the new limits."`
	BrokerRules []BrokerRuleChange `json:"brokerRules,omitempty" doc:"The rules that start, change, or get another backlog to fill."`
}

// Err returns the result's error and problems as an [*Error], or nil if the request succeeded.
func (r *ApplyResult) Err() error {
	if r.Error == "" {
		return nil
	}
	err := &Error{Condition: r.Condition, Message: r.Error}
	if len(r.Problems) > 0 {
		var messages []string
		for _, problem := range r.Problems {
			messages = append(messages, problem.Message)
		}
		err.Message = strings.Join(messages, "; ")
	}
	return err
}

// Problem is a reason why a manifest cannot be applied.
type Problem struct {
	Section string `json:"section" doc:"The section that has the problem."`
	Index   int    `json:"index" doc:"The position in the section's list, from 0; or -1 for the whole section."`
	Message string `json:"message" doc:"What is wrong. It begins with the field, if it concerns one."`
}

// The values of Change.Action.
const (
	ActionCreated   = "created"
	ActionChanged   = "changed"
	ActionUnchanged = "unchanged"
	ActionDeleted   = "deleted"
)

// Change is what a manifest does to one object.
type Change struct {
	Kind string `json:"kind" enum:"policy,caps,role,issuer,user,router,broker,subscription,queue,broker-rule,revoked-certificate" doc:"Its kind."`

	Name    string        `json:"name" doc:"Its name, pattern or address."`
	Owner   string        `json:"owner,omitempty" doc:"A subscription's owner."`
	Action  string        `json:"action" enum:"created,changed,unchanged,deleted" doc:"What happens to it."`
	Fields  []FieldChange `json:"fields,omitempty" doc:"The fields that differ. Secrets are not shown."`
	Loss    string        `json:"loss,omitempty" doc:"What the change destroys, in addition to the result's effect."`
	Revokes []string      `json:"revokes,omitempty" doc:"The passwords or the certificate whose connections the change closes."`
	Drops   uint64        `json:"drops,omitempty" doc:"The number of messages in a subscription that is deleted."`
	Pending bool          `json:"pending,omitempty" doc:"The request failed before this change was confirmed."`
}
