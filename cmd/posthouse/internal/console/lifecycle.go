package console

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// This file creates, deletes and restores subscriptions and queues.

func loadNewSubscription(r *request) (any, error) {
	r.Title = "New subscription"
	return r.limitForm(nil), nil
}

var creationActions = map[string]action{"create": {preview: previewCreation, run: create, next: "subscriptions"}}

func creationRequest(r *request) (admin.CreateSubscriptionRequest, error) {
	field := func(name string) string { return strings.TrimSpace(r.Form(name)) }
	limits, err := r.formLimits()
	return admin.CreateSubscriptionRequest{
		Name: field("name"), Address: field("address"), Owner: field("owner"), Selector: field("selector"), Start: field("start"),
		Shared: field("shared") != "", Limits: limits,
	}, cmp.Or(err, r.checkQuorum())
}

// previewCreation asks for a confirmation only if the new subscription can make a broker rule drop another subscription's
// messages.
func previewCreation(r *request) (*confirmation, error) {
	req, err := creationRequest(r)
	if err != nil {
		return nil, err
	}
	preview, err := r.api.PreviewSubscription(r.ctx, req)
	if err != nil {
		return nil, err
	}
	// Refuse a name that is in use. The API would return the existing subscription, which the notice would call created.
	owner := cmp.Or(req.Owner, auth.Anonymous)
	switch _, err := r.api.Subscription(r.ctx, admin.SubscriptionRef{Name: req.Name, Owner: owner}); {
	case err == nil:
		return nil, admin.Errorf(admin.ErrConflict, "name: %s already has a subscription %q; choose another name", owner, req.Name)
	case !errors.Is(err, admin.ErrNotFound):
		return nil, err
	}
	c := &confirmation{Question: "Create " + req.Name + "?", Button: "Create", Destructive: true}
	for _, rule := range preview.BrokerRules {
		c.Effects = append(c.Effects, sentences(loss.OfBrokerRule(rule))...)
	}
	c.Unneeded = len(c.Effects) == 0
	return c, nil
}

func create(r *request) (string, error) {
	req, err := creationRequest(r)
	if err != nil {
		return "", err
	}
	s, err := r.api.CreateSubscription(r.ctx, req)
	return fmt.Sprintf("Created %s. It stores the messages of %s from now on.", s.Name, s.Address), err
}

func loadNewQueue(r *request) (any, error) {
	r.Title = "New queue"
	return r.limitForm(nil), nil
}

var queueCreationActions = map[string]action{"create": {run: createQueue, next: "queues"}}

func createQueue(r *request) (string, error) {
	limits, err := r.formLimits()
	if err := cmp.Or(err, r.checkQuorum()); err != nil {
		return "", err
	}
	// The notice says that the queue exists, and not that it was created, because the API also succeeds if the queue already
	// exists with these limits. That queue may even be full.
	s, err := r.api.CreateQueue(r.ctx, admin.CreateQueueRequest{Address: strings.TrimSpace(r.Form("address")), Limits: limits})
	return fmt.Sprintf("The queue %s exists.", s.Name), err
}

func deleteAction() action {
	a := onSubscription(previewDeletion, deleteSubscription)
	a.next = "subscriptions"
	return a
}

func previewDeletion(r *request, s *admin.Subscription) (*confirmation, error) {
	isQueue := s.Owner == admin.QueueOwner || s.Bound
	last, err := r.api.DeleteSubscription(r.ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: refOf(s), Now: isQueue, DryRun: true})
	if err != nil {
		return nil, err
	}
	backlog := amount(last.Messages, last.Bytes) + loss.AndRecoverable(last.Recoverable.Messages)
	if last.Error != "" {
		backlog = "an unknown number of messages"
	}
	c := &confirmation{
		Question: "Delete " + s.Name + "?", Button: "Delete", Destructive: true,
		Effects: []string{fmt.Sprintf("Deletes a backlog of %s, and detaches %s.", backlog, human.Plural(last.Summary().Consumers, "consumer"))},
	}
	if last.RestorableUntil != nil {
		c.Effects = append(c.Effects, "You can restore it with its backlog for "+human.Duration(time.Until(*last.RestorableUntil))+".")
		return c, nil
	}
	c.Drops = last.Messages
	c.Effects = append(c.Effects, "This cannot be undone.")
	if isQueue {
		c.Effects = append(c.Effects, "Unless the policy or a client creates the queue again, its address rejects publishes for a while, "+
			"and after that rejects durable messages unless it has a subscriber.")
	}
	// Force the deletion ("now") only if the preview has warned of a backlog. If the queue was empty and messages arrive before
	// the user confirms, the API then refuses the deletion instead of losing those messages.
	if isQueue && (last.Messages > 0 || last.Error != "") {
		c.Fields = url.Values{"now": {"true"}}
	}
	return c, nil
}

func deleteSubscription(r *request, s *admin.Subscription) (string, error) {
	last, err := r.api.DeleteSubscription(r.ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: refOf(s), Now: r.Form("now") != ""})
	if last.RestorableUntil != nil {
		return "Deleted " + s.Name + ". To restore it, open Recently deleted.", err
	}
	return "Deleted " + s.Name + ".", err
}

// deletedPage is the data of deleted.html.
type deletedPage struct {
	Rows []admin.Subscription // the most recently deleted first
	More int
}

func loadDeleted(r *request) (any, error) {
	r.Title = "Recently deleted"
	if !r.Monitor() {
		// This page reads the whole list in order to sort it, which is too costly to allow for an untrusted user.
		return nil, admin.Errorf(admin.ErrForbidden, "this page requires the role monitor; use `posthouse subscription ls --deleted`")
	}
	if err := r.checkQuorum(); err != nil {
		return nil, err
	}
	all, err := r.api.Subscriptions(r.ctx, admin.ListSubscriptionsRequest{Deleted: true})
	all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return s.Deleted == nil })
	slices.SortFunc(all, func(a, b admin.Subscription) int { return b.Deleted.Compare(*a.Deleted) })
	shown := min(len(all), pageSize)
	return deletedPage{Rows: all[:shown], More: len(all) - shown}, err
}

var deletedActions = map[string]action{"restore": {run: restore, next: "subscriptions"}}

func restore(r *request) (string, error) {
	id, err := parseNumber("id", r.Form("id"))
	if err != nil {
		return "", err
	}
	ref := admin.SubscriptionRef{Name: r.Form("name"), ID: id}
	s, err := r.api.Undelete(r.ctx, admin.UndeleteRequest{SubscriptionRef: ref, As: strings.TrimSpace(r.Form("as"))})
	return fmt.Sprintf("Restored %s with %s.", s.Name, human.Plural(s.Messages, "message")), err
}
