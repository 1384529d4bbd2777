package console

import "github.com/posthouse/posthouse/waypoint/admin"

// brokerList is the data of brokers.html.
type brokerList struct {
	admin.BrokerList
	RulesOf map[string][]brokerRule // by the broker's name
}

// brokerRule is one direction of a rule, and one row of the template "broker-rules".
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

// Status returns the state of the direction.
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
