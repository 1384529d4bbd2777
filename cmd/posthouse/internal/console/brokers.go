package console

import (
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// brokerList is the data of brokers.html.
type brokerList struct {
	admin.BrokerList
	RulesOf map[string][]brokerRule // by the broker's name
}

// brokerRule is one direction of a broker rule (to or from the broker), and one row of the template "broker-rules".
type brokerRule struct {
	admin.BrokerRuleStatus
	Bridge admin.Bridge
}

func brokerRules(list admin.BrokerList) (rows []brokerRule) {
	for _, rule := range list.Rules {
		for _, bridge := range rule.Bridges {
			rows = append(rows, brokerRule{rule, bridge})
		}
	}
	return rows
}

// Status returns the state of the rule in this direction.
func (r brokerRule) Status() badge {
	state := r.Bridge.State
	switch state {
	case "active":
		return badge{state, "good"}
	case "no-consumers":
		return badge{state, "quiet"}
	case "connecting", admin.BridgeDisabled:
		return badge{state, "warn"}
	}
	return badge{state, "bad"}
}

func loadBrokers(r *request) (any, error) {
	brokers, err := r.api.Brokers(r.ctx)
	list := brokerList{BrokerList: brokers, RulesOf: map[string][]brokerRule{}}
	for _, rule := range brokerRules(brokers) {
		list.RulesOf[rule.Broker] = append(list.RulesOf[rule.Broker], rule)
	}
	return list, err
}

var brokerActions = map[string]action{"enable": {preview: previewEnable, run: enable}}

// tryEnable enables the rule that the form names. With dryRun, it only reports the effect.
func tryEnable(r *request, dryRun bool) (admin.BrokerRuleChange, error) {
	rule := admin.NameRef{Name: r.Form("rule")}
	return r.api.UpdateBrokerRule(r.ctx, admin.UpdateBrokerRuleRequest{NameRef: rule, Disabled: new(false), DryRun: dryRun})
}

func previewEnable(r *request) (*confirmation, error) {
	change, err := tryEnable(r, true)
	effects := []string{
		"starts to move messages between this cluster and the broker " + change.Broker,
		"on a trial copy of a cluster, this takes or repeats the original cluster's messages",
	}
	effects = append(effects, loss.OfBrokerRule(change)...)
	effects = append(effects, loss.OfUnmatched(change)...)
	return &confirmation{Question: "Enable the rule " + change.Name + "?", Button: "Enable", Destructive: true, Effects: sentences(effects)}, err
}

func enable(r *request) (string, error) {
	change, err := tryEnable(r, false)
	return "Enabled the rule " + change.Name + ".", err
}
