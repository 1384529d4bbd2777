package transcript

import "github.com/posthouse/posthouse/router/amqp"

// composite holds the name of a composite type and the names of its fields, in order.
type composite struct {
	name   string
	fields []string
}

var composites = map[uint64]composite{
	amqp.CodeOpen: {"open", []string{"container-id", "hostname", "max-frame-size", "channel-max", "idle-time-out", "outgoing-locales",
		"incoming-locales", "offered-capabilities", "desired-capabilities", "properties"}},
	amqp.CodeBegin: {"begin", []string{"remote-channel", "next-outgoing-id", "incoming-window", "outgoing-window", "handle-max",
		"offered-capabilities", "desired-capabilities", "properties"}},
	amqp.CodeAttach: {"attach", []string{"name", "handle", "role", "snd-settle-mode", "rcv-settle-mode", "source", "target", "unsettled",
		"incomplete-unsettled", "initial-delivery-count", "max-message-size", "offered-capabilities",
		"desired-capabilities", "properties"}},
	amqp.CodeFlow: {"flow", []string{"next-incoming-id", "incoming-window", "next-outgoing-id",
		"outgoing-window", "handle", "delivery-count",
		"link-credit", "available", "drain", "echo", "properties"}},
	amqp.CodeTransfer: {"transfer", []string{"handle", "delivery-id", "delivery-tag", "message-format",
		"settled", "more", "rcv-settle-mode",
		"state", "resume", "aborted", "batchable"}},
	amqp.CodeDisposition: {"disposition", []string{"role", "first", "last", "settled", "state", "batchable"}},
	amqp.CodeDetach:      {"detach", []string{"handle", "closed", "error"}},
	amqp.CodeEnd:         {"end", []string{"error"}},
	amqp.CodeClose:       {"close", []string{"error"}},

	amqp.CodeError: {"error", []string{"condition", "description", "info"}},
	amqp.CodeSource: {"source", []string{"address", "durable", "expiry-policy", "timeout", "dynamic", "dynamic-node-properties",
		"distribution-mode", "filter", "default-outcome", "outcomes", "capabilities"}},
	amqp.CodeTarget: {"target", []string{"address", "durable", "expiry-policy",
		"timeout", "dynamic", "dynamic-node-properties", "capabilities"}},
	amqp.CodeDeleteOnClose:             {"delete-on-close", nil},
	amqp.CodeDeleteOnNoLinks:           {"delete-on-no-links", nil},
	amqp.CodeDeleteOnNoMessages:        {"delete-on-no-messages", nil},
	amqp.CodeDeleteOnNoLinksOrMessages: {"delete-on-no-links-or-messages", nil},
	amqp.CodeCoordinator:               {"coordinator", []string{"capabilities"}},

	amqp.CodeReceived:           {"received", []string{"section-number", "section-offset"}},
	amqp.CodeAccepted:           {"accepted", nil},
	amqp.CodeRejected:           {"rejected", []string{"error"}},
	amqp.CodeReleased:           {"released", nil},
	amqp.CodeModified:           {"modified", []string{"delivery-failed", "undeliverable-here", "message-annotations"}},
	amqp.CodeDeclared:           {"declared", []string{"txn-id"}},
	amqp.CodeTransactionalState: {"transactional-state", []string{"txn-id", "outcome"}},

	amqp.CodeSASLMechanisms: {"sasl-mechanisms", []string{"sasl-server-mechanisms"}},
	amqp.CodeSASLInit:       {"sasl-init", []string{"mechanism", "initial-response", "hostname"}},
	amqp.CodeSASLChallenge:  {"sasl-challenge", []string{"challenge"}},
	amqp.CodeSASLResponse:   {"sasl-response", []string{"response"}},
	amqp.CodeSASLOutcome:    {"sasl-outcome", []string{"code", "additional-data"}},
}

// byName indexes the composite types by symbolic descriptor, such as "amqp:open:list".
var byName = func() map[amqp.Symbol]composite {
	m := map[amqp.Symbol]composite{}
	for _, c := range composites {
		m[amqp.Symbol("amqp:"+c.name+":list")] = c
	}
	return m
}()

func find(descriptor any) (composite, bool) {
	switch d := descriptor.(type) {
	case uint64:
		c, known := composites[d]
		return c, known
	case amqp.Symbol:
		c, known := byName[d]
		return c, known
	}
	return composite{}, false
}

// choices holds the names of enumerated values, keyed by composite and field name.
var choices = map[string]map[any]word{
	"attach role":              {false: "sender", true: "receiver"},
	"disposition role":         {false: "sender", true: "receiver"},
	"attach snd-settle-mode":   {uint8(0): "unsettled", uint8(1): "settled", uint8(2): "mixed"},
	"attach rcv-settle-mode":   {uint8(0): "first", uint8(1): "second"},
	"transfer rcv-settle-mode": {uint8(0): "first", uint8(1): "second"},
	"source durable":           {uint32(0): "none", uint32(1): "configuration", uint32(2): "unsettled-state"},
	"target durable":           {uint32(0): "none", uint32(1): "configuration", uint32(2): "unsettled-state"},
	"sasl-outcome code":        {uint8(0): "ok", uint8(1): "auth", uint8(2): "sys", uint8(3): "sys-perm", uint8(4): "sys-temp"},
}

func choice(c composite, field string, v any) (word, bool) {
	switch v.(type) {
	case bool, uint8, uint32:
		w, known := choices[c.name+" "+field][v]
		return w, known
	}
	return "", false
}
