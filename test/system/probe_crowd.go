package system

import (
	"context"
	"fmt"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A leader postpones the drops of absent subscribers if many share an address. So a probe can have a crowd: further subscriptions
// on its address that no one consumes. The model knows nothing of that, and drops at once.
//
// Every observation makes the leader apply the pending drops. A probe with a crowd therefore often leaves a publish unobserved,
// so that the next step or a fault is the first to meet them.

// crowdSize is enough subscriptions for the leader to postpone drops, and one more.
const crowdSize = 8

// hasOnlyCrowds reports whether probes with a crowd are all that a plan has.
func (p *plan) hasOnlyCrowds() bool { return p.uses(crowds) && len(p.backlogs) == 0 }

// addCrowd gives a probe a crowd, and limits whose drops can be postponed.
func (p *probe) addCrowd() {
	p.hasCrowd = true
	p.isQueue = false
	p.hasTTL = false
	p.limits.Overflow = model.OverflowDropOldest
}

// crowd returns the names of the other subscriptions on the probe's address.
func (p *probe) crowd() (names []string) {
	for i := 0; p.hasCrowd && i < crowdSize; i++ {
		names = append(names, fmt.Sprint(p.name, "-crowd", i))
	}
	return names
}

func (p *prober) createCrowd() error {
	for _, name := range p.probe.crowd() {
		create := admin.CreateSubscriptionRequest{Name: name, Owner: p.plan.sender(), Address: p.probe.name, Limits: p.limits}
		if err := p.request(ignoring((*admin.Client).CreateSubscription, create)); err != nil {
			return err
		}
	}
	return nil
}

// mayLeaveDropsPending reports whether the probe should skip the observation of a step.
func (p *prober) mayLeaveDropsPending(action probeAction) bool {
	isPublish := action == doPublish || action == doBurst || action == doCommit
	return p.probe.hasCrowd && p.consuming == nil && isPublish && p.chance(70)
}

// seekToLatest drops the whole backlog with a seek, and records the kept messages. The seek resets the counters, which the
// model cannot follow, so it is a probe's last step.
func (p *prober) seekToLatest(step *probeStep) error {
	ref := p.probe.ref()
	return p.request(func(ctx context.Context, api *admin.Client) error {
		result, err := api.Seek(ctx, admin.SeekRequest{SubscriptionRef: ref, To: "latest"})
		if err != nil {
			return err
		}
		step.skipped = result.Skipped.Messages
		step.kept, err = peek(ctx, api, admin.PeekRequest{SubscriptionRef: ref, Dropped: true})
		return err
	})
}

// compareSeek returns how the result of seekToLatest differs from the model's state before it.
func (b *backlogModel) compareSeek(step *probeStep) (differences []string) {
	if step.skipped != uint64(len(b.entries)) {
		differences = append(differences, fmt.Sprintf("skipped: got %d, want %d", step.skipped, len(b.entries)))
	}
	inBacklog := map[uint64]bool{}
	for _, e := range b.entries {
		inBacklog[e.id] = true
	}
	for _, m := range step.kept {
		if m.cause == "seek" && !inBacklog[m.id] {
			differences = append(differences, fmt.Sprintf("the seek has dropped %d, which a limit had dropped before", m.id))
		}
	}
	return differences
}
