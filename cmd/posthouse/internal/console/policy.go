package console

import (
	"cmp"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/manifest"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// policyPage is the data of policy.html.
type policyPage struct {
	Version, YAML string
	Rules         []ruleRow // the default first
	MoreRules     int
	Usage         []admin.Usage
	Retentions    []admin.Retention
	Explanation   *admin.Explanation // for the address in the URL, if any
	ExplainError  error
}

type ruleRow struct {
	Pattern  string // empty for the default
	Settings []model.Entry
}

// maxRows bounds the rows of a list that the API does not divide into pages.
const maxRows = 200

func loadPolicy(r *request) (any, error) {
	if err := r.checkQuorum(); err != nil {
		return nil, err
	}
	policy, err := r.api.Policy(r.ctx)
	if err != nil {
		return nil, err
	}
	yaml := manifest.Format(new(admin.PolicyManifest(policy)))
	p := &policyPage{Version: policy.Version, YAML: yaml, Rules: []ruleRow{{Settings: policy.Default.Entries()}}}
	p.MoreRules = max(len(policy.Rules)-maxRows, 0)
	for _, rule := range policy.Rules[:len(policy.Rules)-p.MoreRules] {
		p.Rules = append(p.Rules, ruleRow{rule.Pattern, rule.Entries()[1:]}) // the first entry is the pattern
	}
	if address := strings.TrimSpace(r.Query("address")); address != "" {
		p.Explanation = new(admin.Explanation)
		*p.Explanation, p.ExplainError = r.api.Explain(r.ctx, admin.ExplainRequest{Address: address})
	}
	if p.Usage, err = r.api.Usage(r.ctx); err != nil {
		return nil, err
	}
	p.Usage = p.Usage[:min(len(p.Usage), 20)]
	p.Retentions, err = r.api.Retentions(r.ctx)
	return p, err
}

var policyActions = map[string]action{"apply": {preview: previewPolicy, run: func(r *request) (string, error) {
	result, err := setPolicy(r, false)
	return "The policy is in force, as version " + result.Version + ".", err
}}}

func setPolicy(r *request, dryRun bool) (admin.PolicyChange, error) {
	policy, err := manifest.ReadPolicy("policy", []byte(r.Form("policy")))
	if err != nil {
		return admin.PolicyChange{}, admin.Errorf(admin.ErrInvalid, "%v", err)
	}
	// The API refuses a policy whose version is no longer in force. A pasted policy may have no version, so give it the version
	// that was in force at the preview. The policy then cannot overwrite a change made after the preview.
	policy.Version = cmp.Or(policy.Version, r.Form("version"))
	return r.api.SetPolicy(r.ctx, admin.SetPolicyRequest{Policy: policy, DryRun: dryRun})
}

func previewPolicy(r *request) (*confirmation, error) {
	p, err := setPolicy(r, true)
	if err != nil {
		return nil, err
	}
	if len(p.Differences) == 0 {
		return nil, admin.Errorf(admin.ErrInvalid, "nothing to change: this is the policy in force")
	}
	c := &confirmation{Question: "Apply this policy?", Button: "Apply policy", Fields: map[string][]string{"version": {p.Version}}}
	for _, d := range p.Differences {
		rule := cmp.Or(d.Pattern, "default")
		if d.UserRule {
			rule = "user " + cmp.Or(d.User, "default")
		}
		if d.Change == "added" {
			c.Changes = append(c.Changes, change{rule, "no rule", "added"})
		} else if d.Change == "removed" {
			c.Changes = append(c.Changes, change{rule, "rule", "removed"})
		}
		for _, f := range d.Fields {
			c.Changes = append(c.Changes, change{rule + ": " + f.Name, orUnset(f.From), orUnset(f.To)})
		}
	}
	c.Effects = []string{"Changes the limits of " + human.Plural(len(p.Subscriptions), "subscription") + "."}
	c.Drops = loss.PolicyDrops(&p)
	losses := sentences(loss.OfPolicy(&p))
	if c.Destructive = len(losses) > 0; !c.Destructive {
		losses = []string{"Drops no messages from the current backlogs."}
	} else if more := len(losses) - pageSize; more > 0 {
		losses = append(losses[:pageSize], "Has "+human.Count(more)+" more such effects; `posthouse diff` lists all.")
	}
	c.Effects = append(c.Effects, losses...)
	return c, nil
}
