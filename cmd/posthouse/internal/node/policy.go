package node

import (
	"errors"
	"io"
	"math"
	"net/http"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
)

// policy is what the configuration says of addresses. A new cluster begins with it.
func policy(c *config.Config) model.Policy {
	return model.Policy{Default: model.Rule{Defaults: c.Subscriptions.Default, Caps: c.Subscriptions.Max}.WithoutBuiltinLimits(), Rules: c.Policies}
}

// maxPolicyBody bounds a policy as text. What the cluster keeps of it is bounded, too.
const maxPolicyBody = 8 << 20

func (a *adminServer) policy(r *http.Request) (any, error) {
	now, err := a.node.waypoint.Subscriptions().Policy(r.Context())
	if err != nil {
		return nil, err
	}
	return &config.Policy{Version: now.Version, Policy: now.Policy}, nil
}

// setPolicy says what a policy changes, and puts it in force unless that is all that is asked for.
func (a *adminServer) setPolicy(r *http.Request) (any, error) {
	dry, err := dryRun(r)
	if err != nil {
		return nil, err
	}
	body, err := io.ReadAll(http.MaxBytesReader(nil, r.Body, maxPolicyBody))
	var large *http.MaxBytesError
	switch {
	case errors.As(err, &large):
		return nil, badRequest("the policy has more than %s", config.FormatSize(large.Limit))
	case err != nil:
		return nil, badRequest("the request's body: %v", err)
	}
	wanted, err := config.ReadPolicy("body", body)
	if err != nil {
		return nil, badRequest("%v", err)
	}
	client := a.node.waypoint.Subscriptions()
	now, err := client.Policy(r.Context())
	if err != nil {
		return nil, err
	}
	out := admin.PolicyChange{Version: now.Version, DryRun: dry, Differences: config.Differences(&now.Policy, &wanted.Policy), Subscriptions: []admin.LimitsChange{}}
	base := wanted.Version
	if base == "" {
		base = now.Version // so that it changes what the answer says
	}
	request := meta.PolicyRequest{Policy: wanted.Policy, Base: base, DryRun: true}
	if _, err := client.SetPolicy(r.Context(), request); err != nil {
		return nil, err
	}
	preview, err := a.node.waypoint.PreviewPolicy(r.Context(), &now.Policy, &wanted.Policy)
	if err != nil {
		return nil, err
	}
	addPreview(&out, &preview)
	if dry {
		return out, nil
	}
	request.DryRun = false
	set, err := client.SetPolicy(r.Context(), request)
	out.Version = set.Version
	return out, err
}

func addPreview(out *admin.PolicyChange, p *waypoint.PolicyPreview) {
	for i := range p.Limits {
		out.Subscriptions = append(out.Subscriptions, limitsChange(&p.Limits[i]))
	}
	for _, s := range p.Unkept {
		u := admin.DisabledQueue{Address: s.Address, Error: s.StatsError}
		if s.Stats != nil {
			u.Messages, u.Bytes, u.Consumers = s.Stats.Messages, s.Stats.Bytes, s.Stats.Links
		}
		out.DisabledQueues = append(out.DisabledQueues, u)
	}
	for _, c := range p.Waits {
		out.DeadLetters = append(out.DeadLetters, admin.DeadLetterChange{Name: c.Name, Owner: c.Owner, Address: c.Address, Messages: c.Messages, From: c.From, To: c.To, Expired: c.Expired})
	}
}

func limitsChange(c *waypoint.LimitChange) admin.LimitsChange {
	out := admin.LimitsChange{Name: c.Name, Owner: c.Owner, Address: c.Address, Expires: c.Ends, Drops: c.GivesUp}
	if c.Err != nil {
		out.Error = c.Err.Error()
	}
	for _, f := range model.LimitFields() {
		if from, to := f.Get(&c.Limits), f.Get(&c.To); from != to {
			out.Limits = append(out.Limits, admin.FieldChange{Name: f.Name, From: from, To: to})
		}
	}
	if c.Limits.Overflow != c.To.Overflow {
		out.Limits = append(out.Limits, admin.FieldChange{Name: "overflow", From: c.Limits.Overflow.String(), To: c.To.Overflow.String()})
	}
	return out
}

// users says what users take of their caps.
func (a *adminServer) users(r *http.Request) (any, error) {
	all, err := a.node.waypoint.Users(r.Context())
	if err != nil {
		return nil, err
	}
	out := make([]admin.User, len(all))
	for i, u := range all {
		out[i] = admin.User{Name: u.Name, Subscriptions: u.Subscriptions, MaxBytes: int64(min(u.MaxBytes, math.MaxInt64)),
			Caps: admin.Caps{MaxSubscriptions: bounded(u.Caps.MaxSubscriptions), MaxBytes: bounded(u.Caps.MaxBytes)}}
		if u.MaxBytes == model.Unlimited {
			out[i].MaxBytes = admin.NoLimit
		}
	}
	return out, nil
}

// explain says which rule counts for an address, and where what holds there comes from.
func (a *adminServer) explain(r *http.Request) (any, error) {
	address := amqp.CanonicalAddress(r.URL.Query().Get("address"))
	if address == "" {
		return nil, badRequest("address: is missing; ask for e.g. %s?address=orders", admin.PathExplain)
	}
	if known, err := a.node.lastPolicy(); known != nil || err != nil { // nobody is left to ask, and this is what publishes here are treated by
		if err != nil {
			return nil, err
		}
		out := explanation(known, "", address)
		out.StaleSince = a.node.unconfirmed()
		return out, nil
	}
	now, err := a.node.waypoint.Subscriptions().Policy(r.Context())
	if err != nil {
		return nil, err
	}
	now.Policy.Prepare()
	return explanation(&now.Policy, now.Version, address), nil
}

func explanation(p *model.Policy, version, address string) admin.Explanation {
	counts := p.For(address)
	out := admin.Explanation{Address: address, Version: version, Rule: counts.Pattern}
	rule := new(model.Rule) // as it was written: counts has what the default says, too
	for i := range p.Rules {
		switch pattern := p.Rules[i].Pattern; {
		case pattern == counts.Pattern:
			rule = &p.Rules[i]
		case model.Match(pattern, address):
			out.Shadowed = append(out.Shadowed, pattern)
		}
	}
	builtin := model.BuiltinRule()
	for _, f := range model.Fields()[1:] {
		e := admin.ExplainedField{Name: f.Name, Value: f.Get(rule), Source: "rule"}
		if e.Value == "" && !f.RuleOnly {
			e.Value, e.Source = f.Get(&p.Default), "default"
		}
		if e.Value == "" {
			e.Value, e.Source = f.Get(&builtin), "built in"
		}
		if e.Value == "" {
			e.Value = "false"
		}
		out.Fields = append(out.Fields, e)
	}
	if !counts.Distribution.Anycast() {
		limits, _ := p.Resolve(address, model.Limits{})
		view := limitsView(limits)
		out.Limits = &view
	}
	if counts.IsQueue() {
		view := limitsView(meta.ResolveQueue(p, address))
		out.QueueLimits = &view
	}
	return out
}
