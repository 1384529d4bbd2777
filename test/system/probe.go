package system

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Many clients use the backlogs of the random workload at once, so the checker can only bound what those backlogs contain.
// A probe is a backlog that a single actor uses, one step at a time. After each step the actor records the whole backlog, the
// kept messages and the counters. The checker repeats the steps on a reference model (probe_model.go), and demands the same
// result, so it notices a single message that is dropped too early, too late or at the wrong end.

const (
	// probeBeat is the time from a step to the observation of its result, and from there to the next step. It exceeds the
	// tick of a shard's leader, which enforces the limits that no publish has triggered.
	probeBeat = 300 * time.Millisecond
	// probeSizeUnit divides most message sizes and every max-bytes, so that a backlog often ends exactly at its limit.
	probeSizeUnit = 256
	// maxProbeMessages is how many messages a probe publishes at most. They all fit into one page of a peek.
	maxProbeMessages = 80
	// concurrentProbes is how many probes a run has at a time.
	concurrentProbes = 3
)

// probe is the history of one backlog. Its name is also its address.
type probe struct {
	name    string
	isQueue bool
	limits  model.Limits // at its creation
	hasTTL  bool         // some of its messages expire
	created moment
	steps   []*probeStep

	hasCrowd bool // see probe_crowd.go
}

func (p *probe) ref() admin.SubscriptionRef {
	if p.isQueue {
		return admin.SubscriptionRef{Name: p.name, Owner: admin.QueueOwner}
	}
	return admin.SubscriptionRef{Name: p.name}
}

// probeAction is what the actor of a probe does in one step.
type probeAction string

const (
	doPublish   probeAction = "publish" // each message waits for the outcome of the one before
	doBurst     probeAction = "burst"   // all messages at once, so that they share a batch
	doCommit    probeAction = "commit"  // all messages in one transaction
	doGrant     probeAction = "grant"   // gives credit, and attaches first if the probe has no consumer
	doAccept    probeAction = "accept"
	doReject    probeAction = "reject"
	doDetach    probeAction = "detach" // returns all unsettled deliveries
	doSetLimits probeAction = "set-limits"
	doResume    probeAction = "resume"
	doRedeliver probeAction = "redeliver"
	doPurge     probeAction = "purge" // with --keep
	doEdit      probeAction = "edit"  // sets a selector that matches every message
	doSeek      probeAction = "seek"  // to the latest position; only with a crowd, and as the last step
	doWait      probeAction = "wait"
)

// probeStep is one action, and what the actor saw afterwards.
type probeStep struct {
	action   probeAction
	acted    period
	messages []*probeMessage // that were published or settled
	credit   int             // for doGrant
	limits   model.Limits    // for doSetLimits: the fields that change
	skipped  uint64          // for doSeek: the messages that it has dropped

	isUnobserved bool // the step has no arrivals, status, backlog or kept messages

	observed period
	arrivals []probeArrival
	status   admin.Subscription
	backlog  []peeked
	kept     []peeked
}

func (s *probeStep) String() string {
	text := fmt.Sprint(s.acted, " ", s.action)
	switch s.action {
	case doGrant:
		text += fmt.Sprint(" ", s.credit)
	case doSetLimits:
		limits, _ := s.limits.MarshalJSON()
		text += " " + string(limits)
	}
	for _, m := range s.messages {
		text += " " + m.String()
	}
	return text
}

// probeMessage is a message of a probe. Its id counts from 1 within the probe.
type probeMessage struct {
	id         uint64
	size       uint64 // as max-bytes counts it
	ttl        time.Duration
	isAccepted bool
}

func (m *probeMessage) String() string {
	if m.ttl > 0 {
		return fmt.Sprintf("%d(%dB,%v)", m.id, m.size, m.ttl)
	}
	return fmt.Sprintf("%d(%dB)", m.id, m.size)
}

// message returns the AMQP message, with a body that pads it to its size.
func (m *probeMessage) message() *amqp.Message {
	// A data section of this length already has the long encoding, so each further byte adds exactly one byte.
	const longBody = 256
	const recordBytes = 64 // what max-bytes adds to each encoded message
	padded := &amqp.Message{
		Header:     &amqp.Header{Durable: true, Priority: amqp.DefaultPriority},
		Properties: &amqp.Properties{MessageID: m.id},
		Data:       [][]byte{bodies()[:longBody]},
	}
	if m.ttl > 0 {
		padded.Header.TTL = amqp.Some(uint32(m.ttl.Milliseconds()))
	}
	overhead := len(padded.Append(nil)) - longBody + recordBytes
	padded.Data[0] = bodies()[:int(m.size)-overhead]
	return padded
}

// probeArrival is a delivery to the consumer of a probe.
type probeArrival struct {
	id  uint64
	gap *gap
}

// peeked is a message as the admin API has listed it.
type peeked struct {
	id, sequence uint64
	isInFlight   bool
	cause        string // of a kept message
}

// prober is the actor of one probe.
type prober struct {
	actor
	probe     *probe
	limits    model.Limits // in force
	published []*probeMessage

	publishing *client // nil until the first publish
	out        *endpointtest.Sender

	consuming *client // nil while the probe has no consumer
	in        *endpointtest.Receiver
	unsettled []*endpointtest.Message
	// hasAbandoned is set once a link has ended without an outcome for a delivery.
	hasAbandoned bool
}

// runProbes runs one probe after another, until the faults end.
func (a actor) runProbes() {
	a.repeat(a.calm, func() {
		p := &prober{actor: a, probe: a.newProbe()}
		p.limits = p.probe.limits
		p.run()
	})
}

func (a actor) newProbe() *probe {
	p := &probe{isQueue: a.chance(30)}
	l := &p.limits
	l.Overflow = oneOf(a.random, model.OverflowDropOldest, model.OverflowDropOldest, model.OverflowDropNewest, model.OverflowDropNewest,
		model.OverflowSuspend, model.OverflowReject, model.OverflowReject)
	if a.chance(65) {
		l.MaxMessages = a.probeMaxMessages()
	}
	if l.MaxMessages == 0 || a.chance(20) {
		l.MaxBytes = a.probeMaxBytes()
	}
	if a.chance(30) {
		l.MaxInFlight = 1 + a.Uint64N(4)
	}
	// A message that returns can be delivered again in the next step.
	l.RedeliveryDelayMS = 1
	l.MaxRedeliveryDelayMS = 1
	switch a.IntN(10) {
	case 0, 1:
		l.MaxAgeMS = uint64(a.probeLifetime().Milliseconds())
	case 2:
		p.hasTTL = true
	case 3, 4:
		l.KeepDroppedBytes = a.probeMaxBytes()
	case 5:
		l.KeepDroppedMS = oneOf(a.random, model.Off, uint64(a.probeLifetime().Milliseconds()), uint64(a.probeLifetime().Milliseconds()))
	}
	if a.plan.hasOnlyCrowds() || (a.plan.uses(crowds) && a.chance(40)) {
		p.addCrowd()
	}
	a.history.record(func() {
		p.name = fmt.Sprint(a.plan.probeNamespace(), ".p", len(a.history.probes))
		p.created = a.history.now()
		a.history.probes = append(a.history.probes, p)
	})
	return p
}

func (p *plan) probeNamespace() string { return p.prefix + "probes" }

// probeMaxMessages returns a limit. From 11 on, the low mark is more than one message below the limit.
func (a actor) probeMaxMessages() uint64 { return oneOf(a.random, 1+a.Uint64N(8), 11+a.Uint64N(12)) }

func (a actor) probeMaxBytes() uint64 { return (8 + a.Uint64N(24)) * probeSizeUnit }

// probeLifetime returns a time to live or a max-age that ends halfway between two beats, so that the model knows whether a
// message has expired at each step and each observation.
func (a actor) probeLifetime() time.Duration {
	return time.Duration(4+a.IntN(16))*probeBeat + probeBeat/2
}

// run creates the probe's backlog, and takes steps until the faults end or leave the result of a step unknown.
func (p *prober) run() {
	defer p.cleanUp()
	if p.request(p.createRequest()) != nil || p.createCrowd() != nil {
		return
	}
	for steps := 0; steps < 30 && p.awaitBeat() && p.calm.Err() == nil; steps++ {
		step := new(probeStep)
		p.receive(step) // an expiry may have made room for further deliveries
		step.action = p.chooseAction()
		step.acted.began = p.history.now()
		if p.act(step) != nil {
			return
		}
		step.acted.ended = p.history.now()
		for range p.beatsAfter(step.action) {
			p.awaitBeat()
		}
		step.isUnobserved = step.action == doSeek || p.mayLeaveDropsPending(step.action)
		if step.isUnobserved {
			step.observed = period{p.history.now(), p.history.now()}
		} else if p.observe(step) != nil {
			return
		}
		p.history.record(func() { p.probe.steps = append(p.probe.steps, step) })
		if step.action == doSeek {
			return
		}
	}
}

// beatsAfter returns how long the leader may take to finish what an action has caused.
func (p *prober) beatsAfter(action probeAction) int {
	switch {
	case p.probe.hasTTL:
		return 4 // the leader looks at the oldest message once per second
	case action == doDetach:
		return 2 // one tick drops the excess, and the next one erases kept messages
	}
	return 1
}

// awaitBeat sleeps until the next beat, and reports whether the run goes on. The beats count from the start of the run, so
// the time that the steps take does not add up.
func (p *prober) awaitBeat() bool {
	now := p.history.now()
	wait := probeBeat - now%probeBeat
	if wait < probeBeat*3/4 {
		wait += probeBeat // the step was slow, and the leader needs time for its tick
	}
	return sleep(p.ctx, wait)
}

func (p *prober) createRequest() adminRequest {
	name := p.probe.name
	if p.probe.isQueue {
		return ignoring((*admin.Client).CreateQueue, admin.CreateQueueRequest{Address: name, Limits: p.limits})
	}
	return ignoring((*admin.Client).CreateSubscription,
		admin.CreateSubscriptionRequest{Name: name, Owner: p.plan.sender(), Address: name, Limits: p.limits})
}

func (p *prober) cleanUp() {
	for _, c := range []*client{p.publishing, p.consuming} {
		if c != nil {
			c.Abort()
		}
	}
	refs := []admin.SubscriptionRef{p.probe.ref()}
	for _, name := range p.probe.crowd() {
		refs = append(refs, admin.SubscriptionRef{Name: name})
	}
	for _, ref := range refs {
		remove := admin.DeleteSubscriptionRequest{SubscriptionRef: ref, Now: true}
		_, _ = p.ask(ignoring((*admin.Client).DeleteSubscription, remove), func(string) {}) // tearDown removes what is left
	}
}

// errUnknownResult ends a probe, because the model cannot follow a step whose effect is unknown.
var errUnknownResult = errors.New("a fault has left the result of the step unknown")

// request makes an admin request. It fails if that took several attempts, because an earlier attempt may still take effect.
func (p *prober) request(request adminRequest) error {
	wasRepeated, err := p.ask(request, func(string) {})
	switch {
	case wasRepeated || !isAnswered(err):
		return errUnknownResult
	case err != nil:
		p.history.problem("G11: a valid request for the probe %s was refused: %v", p.probe.name, err)
	}
	return err
}

// chooseAction returns an action that is possible now.
func (p *prober) chooseAction() probeAction {
	if n := len(p.probe.steps); n > 0 && p.probe.steps[n-1].isUnobserved && p.chance(50) {
		return oneOf(p.random, doGrant, doGrant, doWait, doWait, doSetLimits, doPurge, doRedeliver, doEdit, doSeek)
	}
	if p.probe.hasCrowd && p.chance(40) {
		// Only a backlog without a consumer has pending drops.
		if p.consuming != nil {
			return doDetach
		}
		if len(p.published) < maxProbeMessages {
			return doPublish
		}
	}
	actions := []probeAction{doGrant, doGrant, doGrant, doWait, oneOf(p.random, doSetLimits, doSetLimits, doPurge), doRedeliver}
	if len(p.published) < maxProbeMessages {
		actions = append(actions, doPublish, doPublish, doPublish, doBurst, doBurst, doCommit)
	}
	if len(p.unsettled) > 0 {
		actions = append(actions, doAccept, doAccept, doAccept, doReject)
	}
	if p.consuming != nil {
		actions = append(actions, doDetach, doDetach)
	}
	if p.limits.Overflow == model.OverflowSuspend {
		actions = append(actions, doResume, doResume)
	}
	if !p.probe.isQueue && p.chance(30) {
		actions = append(actions, doEdit)
	}
	return pick(p.random, actions)
}

func (p *prober) act(step *probeStep) error {
	ref := p.probe.ref()
	switch step.action {
	case doPublish, doBurst, doCommit:
		return p.publish(step)
	case doGrant:
		step.credit = oneOf(p.random, 1, 2, 3, 1+p.IntN(15))
		return p.grant(uint32(step.credit))
	case doAccept:
		return p.settle(step, 1+p.IntN(len(p.unsettled)), accepted)
	case doReject:
		return p.settle(step, 1, rejected)
	case doDetach:
		return p.detach()
	case doSetLimits:
		if p.limits.MaxMessages > 0 {
			step.limits.MaxMessages = p.probeMaxMessages()
		} else {
			step.limits.MaxBytes = p.probeMaxBytes()
		}
		p.limits = withSizeLimits(p.limits, step.limits)
		return p.request(ignoring((*admin.Client).SetLimits, admin.SetLimitsRequest{SubscriptionRef: ref, Limits: step.limits}))
	case doResume:
		return p.request(ignoring((*admin.Client).Resume, ref))
	case doRedeliver:
		return p.request(ignoring((*admin.Client).Redeliver, admin.RedeliverRequest{SubscriptionRef: ref}))
	case doPurge:
		return p.request(ignoring((*admin.Client).Purge, admin.PurgeRequest{SubscriptionRef: ref, Keep: true}))
	case doEdit:
		selector := fmt.Sprintf("absent%d IS NULL", len(p.probe.steps))
		return p.request(ignoring((*admin.Client).EditSubscription, admin.EditSubscriptionRequest{SubscriptionRef: ref, Selector: &selector}))
	case doSeek:
		return p.seekToLatest(step)
	case doWait:
		if p.consuming == nil && p.chance(30) {
			// The backlog must outlast some faults unchanged.
			sleep(p.calm, time.Duration(p.IntN(60))*probeBeat)
		}
	}
	return nil
}

// withSizeLimits returns l with the max-messages or max-bytes that change sets.
func withSizeLimits(l, change model.Limits) model.Limits {
	if change.MaxMessages > 0 {
		l.MaxMessages = change.MaxMessages
	}
	if change.MaxBytes > 0 {
		l.MaxBytes = change.MaxBytes
	}
	return l
}

// newMessages returns the messages of a step that publishes.
func (p *prober) newMessages(action probeAction) (messages []*probeMessage) {
	count := 1 + p.IntN(12)
	if action != doPublish {
		count = min(count, p.predictableBatch())
	}
	for range count {
		m := &probeMessage{id: uint64(len(p.published) + 1), size: (2 + p.Uint64N(3)) * probeSizeUnit}
		if p.limits.MaxBytes > 0 && p.chance(10) {
			m.size = p.limits.MaxBytes + p.Uint64N(2) // the largest message that fits, or the smallest that never does
		}
		if p.probe.hasTTL && p.chance(70) {
			m.ttl = p.probeLifetime()
		}
		p.published = append(p.published, m)
		messages = append(messages, m)
	}
	return messages
}

// predictableBatch returns how many messages the probe can publish at once, so that the result does not depend on how the
// leader divides them into batches.
func (p *prober) predictableBatch() int {
	const unlimited = 12
	l := p.limits
	dropsOldest := l.Overflow == model.OverflowDropOldest
	switch {
	case l.MaxBytes > 0 && (!dropsOldest || l.MaxMessages > 0 || p.consuming != nil):
		// Which message is the first that does not fit, or which limit drops it, would depend on the batches.
		return 1
	case l.Overflow != model.OverflowReject && p.consuming != nil && p.in.Link.Credit() > 0:
		// A larger batch could drop the messages that a smaller one would have delivered. The leader also may not know all of
		// the credit yet, because a router passes on a small grant only when the earlier credit runs low.
		return int(l.MaxMessages) + 1
	}
	return unlimited
}

// errOf returns nil if a publish was accepted, or was rejected because of a limit. Otherwise a fault has interfered.
func errOf(m *probeMessage, state amqp.DeliveryState) error {
	m.isAccepted = state == (amqp.Accepted{})
	if refusal, isRejected := state.(amqp.Rejected); m.isAccepted || (isRejected && isLimitRefusal(refusal.Error)) {
		return nil
	}
	return errUnknownResult
}

// isLimitRefusal reports whether a backlog with the overflow reject has refused a message.
func isLimitRefusal(refusal *amqp.Error) bool {
	return refusal != nil && (refusal.Info["reason"] == "limit" || refusal.Info["reason"] == "size")
}

func (p *prober) publish(step *probeStep) error {
	if p.out == nil || p.out.Err() != nil {
		if err := p.connectPublisher(); err != nil {
			return err
		}
	}
	step.messages = p.newMessages(step.action)
	switch step.action {
	case doCommit:
		return p.commit(step.messages)
	case doBurst:
		return p.sendTogether(step.messages)
	}
	for i := range step.messages {
		if err := p.sendTogether(step.messages[i : i+1]); err != nil {
			return err
		}
	}
	return nil
}

// connectAnywhere tries random interior nodes until one accepts the connection.
func (p *prober) connectAnywhere() (*client, error) {
	for {
		c, err := p.connect(p.ctx, p.plan.sender(), p.interiorNode(), nil)
		if err == nil || !sleep(p.ctx, probeBeat) {
			return c, err
		}
	}
}

func (p *prober) connectPublisher() (err error) {
	if p.publishing != nil {
		p.publishing.Abort()
	}
	if p.publishing, err = p.connectAnywhere(); err != nil {
		return err
	}
	if err := p.publishing.AttachCoordinator(p.ctx); err != nil {
		return err
	}
	p.out, err = p.publishing.Sender(p.ctx, p.probe.name)
	return err
}

// sendTogether sends messages without waiting in between, and then waits for their outcomes.
func (p *prober) sendTogether(messages []*probeMessage) error {
	results := make(chan error, len(messages))
	p.out.OnOutcome = func(o *endpoint.Outcome) { results <- errOf(o.Cookie.(*probeMessage), o.State) }
	for _, m := range messages {
		if _, err := p.out.Send(p.ctx, &endpoint.Outgoing{Tail: m.message().Append(nil), Cookie: m}); err != nil {
			return err
		}
	}
	timeout := time.After(p.publishing.Timeout)
	for range messages {
		select {
		case err := <-results:
			if err != nil {
				return err
			}
		case <-timeout:
			return errUnknownResult
		}
	}
	return nil
}

// commit publishes messages in one transaction. A rollback leaves them all unaccepted.
func (p *prober) commit(messages []*probeMessage) error {
	open, err := p.publishing.Declare(p.ctx)
	if err != nil {
		return err
	}
	for _, m := range messages {
		if err := open.Send(p.ctx, p.out, m.message()); err != nil {
			return err
		}
	}
	err = open.Commit(p.ctx)
	for _, m := range messages {
		m.isAccepted = err == nil
	}
	if endpointtest.RolledBack(err) {
		return nil
	}
	return err
}

func (p *prober) grant(credit uint32) (err error) {
	if p.consuming != nil {
		p.in.Link.Grant(credit, nil)
		return p.in.Err()
	}
	if p.consuming, err = p.connectAnywhere(); err != nil {
		return err
	}
	attach := endpointtest.Queue(p.probe.name)
	if !p.probe.isQueue {
		attach = amqp.Attach{Source: &amqp.Source{}, Properties: map[amqp.Symbol]any{"posthouse:subscription": p.probe.name}}
	}
	attach.Target = &amqp.Target{}
	attach.SndSettleMode = amqp.SenderUnsettled
	if p.in, err = p.consuming.StartReceiver(attach, endpointtest.ReceiverOptions{Credit: credit}); err != nil {
		return err
	}
	_, err = p.in.Attached(p.ctx)
	return err
}

// settle gives an outcome to the oldest unsettled deliveries.
func (p *prober) settle(step *probeStep, count int, result outcome) error {
	for _, got := range p.unsettled[:count] {
		step.messages = append(step.messages, p.published[got.Properties.MessageID.(uint64)-1])
		got.Settle(deliveryStates[result])
	}
	p.unsettled = slices.Delete(p.unsettled, 0, count)
	return p.in.Err()
}

func (p *prober) detach() error {
	// If a link ends with several unsettled deliveries, or repeatedly with the same one, each is retried alone. The model
	// has no need for that.
	if len(p.unsettled) == 1 && !p.hasAbandoned {
		p.hasAbandoned = true
	} else {
		p.in.Link.SetCredit(0, nil)
		time.Sleep(10 * time.Millisecond)
		for _, got := range p.unsettled {
			got.Settle(amqp.Released{})
		}
	}
	p.in.Link.Detach(false, nil)
	err := awaitDetach(p.ctx, p.in, minPatience)
	p.consuming.Close()
	p.consuming, p.in, p.unsettled = nil, nil, nil
	return err
}

// receive records the deliveries that have arrived.
func (p *prober) receive(step *probeStep) {
	for p.in != nil && p.in.Queued() > 0 {
		got, err := p.in.Receive(p.ctx)
		if err != nil {
			return // the run has timed out
		}
		p.unsettled = append(p.unsettled, got)
		step.arrivals = append(step.arrivals, probeArrival{got.Properties.MessageID.(uint64), gapOf(got.Message)})
	}
}

// observe records the deliveries that a step has caused, and the state of the backlog.
func (p *prober) observe(step *probeStep) error {
	step.observed.began = p.history.now()
	p.receive(step)
	ref := p.probe.ref()
	_, err := p.ask(func(ctx context.Context, api *admin.Client) (err error) {
		reads := []func(){
			func() {
				if step.status, err = api.Subscription(ctx, ref); err == nil && step.status.Error != "" {
					err = admin.Errorf(admin.ErrUnavailable, "%s", step.status.Error)
				}
			},
			func() { step.backlog, err = peek(ctx, api, admin.PeekRequest{SubscriptionRef: ref}) },
			func() { step.kept, err = peek(ctx, api, admin.PeekRequest{SubscriptionRef: ref, Dropped: true}) },
		}
		if p.probe.hasCrowd { // only the first read meets pending drops
			p.Shuffle(len(reads), func(i, j int) { reads[i], reads[j] = reads[j], reads[i] })
		}
		for _, read := range reads {
			if read(); err != nil {
				return err
			}
		}
		return nil
	}, func(string) {})
	step.observed.ended = p.history.now()
	return err
}

// peek returns all pages of a backlog, or of its kept messages.
func peek(ctx context.Context, api *admin.Client, request admin.PeekRequest) (all []peeked, err error) {
	request.Count = 100
	for {
		page, err := api.Peek(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, m := range page.Messages {
			var sections struct {
				Properties struct {
					MessageID uint64 `json:"message-id"`
				} `json:"properties"`
			}
			if err := json.Unmarshal(m.Message, &sections); err != nil {
				return nil, admin.Errorf(admin.ErrInvalid, "cannot decode %s: %v", m.Message, err)
			}
			all = append(all, peeked{sections.Properties.MessageID, m.Seq, m.State == "in-flight", m.Cause})
		}
		if request.At = page.Next; request.At == 0 {
			return all, nil
		}
	}
}
