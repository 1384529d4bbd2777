package messaging

// AMQP accepts a message even if no one receives it, if no selector matches it, or if a limit drops it. The user may delete the
// originals after an import, so an import asks the admin API what has become of its messages.

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// destination is the address of an import, as the admin API describes it.
type destination struct {
	api     *admin.Client
	address string
	before  map[uint64]admin.Subscription // its queue and durable subscriptions before the import, by ID
}

// inspectDestination describes address before an import. The publisher of containerID must be attached already.
//
// It returns an error unless something is known to store or receive the messages. It returns nil and no error if address is
// certainly a queue, but the admin API cannot be used.
func (p *pub) inspectDestination(ctx context.Context, address, containerID string) (*destination, error) {
	encodedName, isQueue := strings.CutPrefix(address, "/queues/")
	if isQueue {
		address, _ = url.PathUnescape(encodedName) // the node has already refused an invalid name
	}
	d := &destination{address: address}
	if target := p.Server.AdminTargetFor(p.Target); target != nil {
		d.api = openAsMonitor(ctx, target, p.Timeout)
	}
	hasReceiver, err := d.hasReceiver(ctx, containerID)
	if err == nil {
		d.before, err = d.backlogs(ctx)
	}
	switch {
	case err != nil && isQueue:
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("nothing was imported: cannot check that %q has a queue or a subscriber, because %w; "+
			"if it is a queue, write it as /queues/NAME, and otherwise pass both --url and --api, and log in as a monitor", address, err)
	case !hasReceiver && !isQueue:
		return nil, fmt.Errorf("nothing was imported: %q has no queue, subscription or subscriber, so its messages would be discarded; "+
			"check the spelling with `posthouse address ls`, or run `posthouse queue create %s`", address, address)
	}
	for _, backlog := range d.before {
		if backlog.Queue && backlog.Overflowing != nil {
			return nil, fmt.Errorf("nothing was imported: the queue %q has reached a limit, and drops every new message; "+
				"see `posthouse queue why %s`", address, address)
		}
	}
	return d, nil
}

// hasReceiver reports whether the address has a queue, a subscription or a subscriber. An error says why that is unknown.
func (d *destination) hasReceiver(ctx context.Context, containerID string) (bool, error) {
	if d.api == nil {
		return false, errors.New("the admin API is unreachable or the user is not a monitor")
	}
	found, err := d.api.Address(ctx, admin.AddressRef{Address: d.address})
	isOwn := func(l admin.Link) bool { return l.ContainerID == containerID }
	switch {
	case err != nil:
		return false, err
	case !found.Truncated && !slices.ContainsFunc(found.PublisherLinks, isOwn):
		// The API belongs to another cluster, such as the source of the export, or does not know this spelling of the address.
		return false, fmt.Errorf("the admin API at %s does not list this publisher under that name", d.api.URL)
	case found.Subscriptions+found.Subscribers > 0:
		return true, nil
	case found.ClusterError != "":
		return false, errors.New(found.ClusterError)
	}
	// A queue that the policy declares exists only from its first use on.
	policy, err := d.api.Explain(ctx, admin.ExplainRequest{Address: d.address})
	return err == nil && policy.QueueLimits != nil, nil
}

// backlogs returns the current state of the address's queue and durable subscriptions, by ID.
func (d *destination) backlogs(ctx context.Context) (map[uint64]admin.Subscription, error) {
	found, err := d.api.Address(ctx, admin.AddressRef{Address: d.address})
	if err != nil {
		return nil, err
	}
	if found.ClusterError != "" {
		return nil, errors.New(found.ClusterError)
	}
	// The summaries come from a cache. So read each backlog again, and also look for a queue that is too new to be listed.
	refs := []admin.SubscriptionRef{{Name: d.address, Owner: admin.QueueOwner}}
	for _, summary := range found.Backlogs {
		refs = append(refs, admin.SubscriptionRef{Name: summary.Name, Owner: summary.Owner, ID: summary.ID})
	}
	backlogs := map[uint64]admin.Subscription{}
	for _, ref := range refs {
		backlog, err := d.api.Subscription(ctx, ref)
		switch {
		case errors.Is(err, admin.ErrNotFound):
		case err != nil:
			return nil, err
		case backlog.Error != "":
			return nil, errors.New(backlog.Error)
		default:
			backlogs[backlog.ID] = backlog
		}
	}
	return backlogs, nil
}

// checkStored compares the backlogs with their state before the import. It returns an error if some of the accepted messages
// are in no backlog, or if limits may have dropped them from all backlogs. It returns warnings, one per line, if only some
// backlogs have dropped messages, or if the counters prove nothing. d may be nil.
//
// The counters include the messages of other publishers, so those can hide messages that no selector has matched.
func (d *destination) checkStored(ctx context.Context, accepted uint64) (warnings string, err error) {
	const unchecked = "warning: cannot check that every message was stored, because %v; check that before you delete the originals\n"
	if d == nil {
		return fmt.Sprintf(unchecked, "that needs the destination's admin API and the role monitor"), nil
	}
	after, err := d.backlogs(ctx)
	if err != nil {
		return fmt.Sprintf(unchecked, err), nil
	}
	if len(d.before)+len(after) == 0 {
		return fmt.Sprintf("warning: %q has no queue or durable subscription, so the messages were not stored\n", d.address), nil
	}
	var storedInAll, storedInOne uint64 // the sum and the maximum, over the backlogs that have dropped nothing
	var drops []string
	for id, backlog := range after {
		before := d.before[id]
		if limitDrops(backlog) > limitDrops(before) {
			drops = append(drops, fmt.Sprintf("a limit of %q dropped %s during the import; see `posthouse subscription drops %s`",
				backlog.Name, human.Plural(limitDrops(backlog)-limitDrops(before), "message"), model.HintArgument(backlog.Name, "NAME")))
		} else if backlog.Enqueued > before.Enqueued {
			storedInAll += backlog.Enqueued - before.Enqueued
			storedInOne = max(storedInOne, backlog.Enqueued-before.Enqueued)
		}
	}
	slices.Sort(drops)
	switch {
	case storedInOne < accepted && len(drops) > 0:
		return "", fmt.Errorf("the messages were accepted, but keep the originals: %s", strings.Join(drops, "; "))
	case storedInOne < accepted && len(after) >= admin.MaxAddressRows:
		return fmt.Sprintf(unchecked, fmt.Sprintf("the admin API lists only %d of the subscriptions", admin.MaxAddressRows)), nil
	case storedInAll < accepted:
		return "", fmt.Errorf("the messages were accepted, but keep the originals: the backlogs on %q stored only %d of %d, "+
			"probably because no selector matches the others; see `posthouse address show %s`", d.address, storedInAll, accepted, d.address)
	case storedInOne < accepted:
		// The selectors may divide the messages among the subscriptions, but they may also overlap and miss some.
		return fmt.Sprintf(unchecked, fmt.Sprintf("no single subscription has stored more than %d of the %d", storedInOne, accepted)), nil
	}
	for _, text := range drops {
		warnings += "warning: " + text + "\n"
	}
	return warnings, nil
}

// limitDrops returns how many messages the limits of a backlog have ever dropped.
func limitDrops(backlog admin.Subscription) uint64 {
	if backlog.LimitDrops == nil {
		return 0
	}
	return backlog.LimitDrops.Messages
}
