package messaging

// A node accepts a message even if the message has no receiver, matches no selector, or is dropped by a limit. The user may
// delete the original messages after pub --import, so the import uses the admin API to verify that the messages were stored:
//
//  1. Before publishing, inspectDestination checks that the address has a receiver, and records the counters of each backlog.
//  2. Afterwards, checkStored compares the counters with the number of accepted messages.
//
// For example, 100 messages are accepted on an address with two subscriptions, and no limit drops any. If either subscription has
// stored 100, the import succeeded. If they stored 60 and 30, at least 10 messages are lost, and the import fails. If they stored
// 60 and 40, the import only warns, because both may have stored some of the same messages while other messages were lost.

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
	api     *admin.Client // nil if the admin API cannot be used
	address string
	isQueue bool
	before  map[uint64]admin.Subscription // the queue and durable subscriptions before the import, by ID
}

// inspectDestination records the state of address before an import. The import's publisher must already be attached, because
// finding its link proves that the admin API describes the right cluster and address.
//
// It returns an error unless the address is known to have a receiver. An address of the form /queues/NAME always has one, because
// the queue is created if necessary. For such an address, an unusable admin API is no error.
func (p *pub) inspectDestination(ctx context.Context, address, containerID string) (*destination, error) {
	encodedName, isQueue := strings.CutPrefix(address, "/queues/")
	if isQueue {
		address, _ = url.PathUnescape(encodedName) // the node has already refused an invalid name
	}
	d := &destination{address: strings.TrimPrefix(address, "/"), isQueue: isQueue}
	if target := p.Server.AdminTargetFor(p.Target); target != nil {
		d.api = openAsMonitor(ctx, target, p.Timeout)
	}
	hasReceiver, err := d.hasReceiver(ctx, containerID)
	if err == nil {
		d.before, err = d.backlogs(ctx)
	}
	switch {
	case err != nil && isQueue:
		d.api = nil
	case err != nil:
		return nil, fmt.Errorf("nothing was imported: cannot check that %q has a queue or a subscriber, because %w; "+
			"if it is a queue, write it as /queues/NAME, and otherwise pass both --url and --api, and log in as a monitor", address, err)
	case !hasReceiver && !isQueue:
		return nil, fmt.Errorf("nothing was imported: %q has no queue, subscription or subscriber, so its messages would be discarded; "+
			"check the spelling with `posthouse address ls`, or run `posthouse queue create %s`",
			address, model.HintArgument(address, "ADDRESS"))
	}
	for _, backlog := range d.before {
		d.isQueue = d.isQueue || (backlog.Queue && backlog.Name == d.address)
		if backlog.Queue && backlog.Overflowing != nil {
			return nil, fmt.Errorf("nothing was imported: the queue %q has reached a limit, and drops every new message; "+
				"see `posthouse queue why %s`", address, model.HintArgument(address, "ADDRESS"))
		}
	}
	return d, nil
}

// hasReceiver reports whether the address has a queue, a subscription or a subscriber. An error means that the answer is unknown.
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
		// The admin API does not list the import's own link, so its answer cannot be trusted. Either the API belongs to another
		// cluster, such as the source of the export, or it does not understand the address's syntax.
		return false, fmt.Errorf("the admin API at %s does not list this publisher under that name", d.api.URL)
	case found.Subscriptions+found.Subscribers > 0:
		return true, nil
	case found.ClusterError != "":
		return false, errors.New(found.ClusterError)
	}
	// A queue that the policy declares also counts as a receiver, but is not listed until its first use, so ask the policy.
	policy, err := d.api.Explain(ctx, admin.ExplainRequest{Address: d.address})
	d.isQueue = d.isQueue || (err == nil && policy.QueueLimits != nil)
	return d.isQueue, nil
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
	// found.Backlogs comes from a cache, so fetch each backlog's current counters. Also ask for the address's queue by name, in
	// case the queue is too new to be in the cache.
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

// checkStored compares the backlogs with their state before the import. The result is:
//
//   - an error, if some accepted messages are in no backlog;
//   - an error, if a limit has dropped messages and no other backlog has stored the whole import;
//   - warnings, one per line, if a limit has dropped messages but another backlog has the whole import;
//   - a warning, if the counters prove nothing.
//
// The check can miss a loss, because the counters also include other publishers' messages.
func (d *destination) checkStored(ctx context.Context, accepted uint64) (warnings string, err error) {
	const unchecked = "warning: cannot check that every message was stored, because %v; check that before you delete the originals\n"
	if accepted == 0 {
		return "", nil
	}
	if d.api == nil {
		return fmt.Sprintf(unchecked, "that needs the destination's admin API and the role monitor"), nil
	}
	after, err := d.backlogs(ctx)
	if err != nil {
		return fmt.Sprintf(unchecked, err), nil
	}
	if len(d.before)+len(after) == 0 {
		return fmt.Sprintf("warning: %q has no queue or durable subscription, so the messages were not stored\n", d.address), nil
	}
	// These count only the backlogs whose limits dropped nothing. storedInAll is the sum of their new messages, and storedInOne
	// is the most that one backlog got.
	var storedInAll, storedInOne uint64
	var drops []string
	for id, backlog := range after {
		before := d.before[id]
		if limitDrops(backlog) > limitDrops(before) {
			drops = append(drops, fmt.Sprintf("a limit of %q dropped %s during the import; see `%s`", backlog.Name,
				human.Plural(limitDrops(backlog)-limitDrops(before), "message"), backlog.HintCommand("drops")))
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
			"probably because no selector matches the others; see `posthouse address show %s`",
			d.address, storedInAll, accepted, model.HintArgument(d.address, "ADDRESS"))
	case storedInOne < accepted:
		// The total is high enough, but proves nothing: several subscriptions may have stored the same messages, while other
		// messages matched no selector.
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
