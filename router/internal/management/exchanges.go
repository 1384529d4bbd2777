package management

import (
	"cmp"
	"context"
	"net/url"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/naming"
)

const (
	bindingsPath = "/bindings"
	// maxNameBytes limits the length of an exchange name and of a binding key, as in RabbitMQ.
	maxNameBytes = 255
)

// predeclared lists the exchanges that always exist.
var predeclared = map[string]model.ExchangeType{
	"amq.direct": model.DirectExchange, "amq.fanout": model.FanoutExchange, "amq.topic": model.TopicExchange,
}

func checkExchangeName(name string) *amqp.Error {
	if name == "" || len(name) > maxNameBytes {
		return invalidf("the name of an exchange must have 1 to %d bytes, not %d; for the default exchange, use /queues/NAME",
			maxNameBytes, len(name))
	}
	return nil
}

// onExchange declares or deletes the exchange with a percent-encoded name.
func (r *request) onExchange(ctx context.Context, encoded string) *amqp.Error {
	isSupported := (r.method == "PUT" || r.method == "DELETE") && !strings.ContainsAny(encoded, "/?")
	if !isSupported {
		return r.errUnsupported()
	}
	name, err := naming.Unescape(encoded)
	if err := cmp.Or(err, checkExchangeName(name)); err != nil {
		return err
	}
	denial := r.checkOn(auth.CreateQueue, model.ExchangePattern(name))
	switch {
	case r.method == "PUT":
		return r.declareExchange(ctx, name, denial)
	case denial != nil:
		return denial
	case predeclared[name] != "":
		return invalidf("the exchange %q is built in, and cannot be deleted; unbind its queues instead", name)
	}
	err = r.cfg.Queues.DeleteExchange(ctx, name, r.actor.User, func(queue string, backlog store.MessageCount) {
		r.audit(nil, "action", "unbind", "queue", queue, "exchange", name, "messages", backlog.AuditValue())
	})
	r.audit(err, "action", "delete", "exchange", name)
	return err
}

// declareExchange creates an exchange, or checks the type of an existing exchange. denial is non-nil if the user may not create
// the exchange. Such a user may still declare an exchange that exists, because publishers and consumers all declare the exchanges
// that they use.
func (r *request) declareExchange(ctx context.Context, name string, denial *amqp.Error) *amqp.Error {
	if denial != nil && !r.cfg.Guard.User(r.actor.User).UsesMessaging() {
		return denial
	}
	wanted, err := parseExchange(r.body)
	if err != nil {
		return err
	}
	create := wanted
	if denial != nil {
		create = ""
	}
	actual, err := r.exchangeType(ctx, name, create)
	switch {
	case err != nil && err.Condition == amqp.ErrCondNotFound:
		return cmp.Or(denial, err)
	case err == nil && actual != wanted:
		return amqp.Errorf(amqp.ErrCondPreconditionFailed, "the exchange %q exists with the type %s, not %s; delete it first, "+
			"or use another name", name, actual, wanted)
	}
	return err
}

// exchangeType returns the type of an exchange. If the caller passes a type, a missing exchange is created with that type.
func (r *request) exchangeType(ctx context.Context, name string, create model.ExchangeType) (model.ExchangeType, *amqp.Error) {
	if t := predeclared[name]; t != "" {
		return t, nil
	}
	return r.cfg.Queues.Exchange(ctx, name, r.actor.User, create)
}

// parseExchange decodes the body of a PUT for an exchange. It refuses a request for any behavior that Posthouse does not provide.
func parseExchange(body any) (model.ExchangeType, *amqp.Error) {
	fields, arguments, err := parseFields(body, "type", "durable", "auto_delete", "internal")
	switch t := model.ExchangeType(cmp.Or(fields["type"], "direct")); {
	case err != nil:
		return "", err
	case t != model.DirectExchange && t != model.FanoutExchange && t != model.TopicExchange:
		return "", invalidf("the exchange type %.100q is not supported; use direct, fanout or topic, "+
			"and a selector to filter by headers", t)
	case isSet(fields["auto_delete"]) || isSet(fields["internal"]):
		return "", invalidf("an exchange cannot be auto_delete or internal; delete it when it is unused, or limit the send permission")
	case len(arguments) > 0:
		return "", invalidf("the argument %.100q is not supported for an exchange; remove it; "+
			"instead of an alternate exchange, handle the outcome released", text(arguments[0].Key))
	default:
		return t, nil
	}
}

// onBinding binds or unbinds a queue. rest is the part of the path after bindingsPath.
func (r *request) onBinding(ctx context.Context, rest string) *amqp.Error {
	binds := r.method == "POST" && rest == ""
	unbinds := r.method == "DELETE" && strings.HasPrefix(rest, "/")
	if !binds && !unbinds {
		return r.errUnsupported()
	}
	fields, err := r.bindingFields(rest)
	if err != nil {
		return err
	}
	b := model.Binding{Exchange: fields["source"], Key: fields["binding_key"]}
	switch {
	case fields["destination_exchange"] != "":
		return invalidf("an exchange cannot be bound to another; bind each queue to the exchange %.255q itself", b.Exchange)
	case len(b.Key) > maxNameBytes:
		return invalidf("the binding key has %d bytes; the limit is %d", len(b.Key), maxNameBytes)
	}
	if err := cmp.Or(checkExchangeName(b.Exchange), r.setQueue(url.PathEscape(fields["destination_queue"]))); err != nil {
		return err
	}
	// Bindings decide which messages the queue gets, so a change needs the same permissions as deleting and redeclaring the
	// queue.
	if err := cmp.Or(r.check(auth.CreateQueue), r.check(auth.Receive)); err != nil {
		return err
	}
	if b.Type, err = r.exchangeType(ctx, b.Exchange, ""); err == nil {
		err = r.changeBinding(ctx, b, binds)
	}
	if unbinds && err != nil && err.Condition == amqp.ErrCondNotFound {
		return nil // succeed as RabbitMQ does, so that the request is idempotent
	}
	return err
}

func (r *request) changeBinding(ctx context.Context, b model.Binding, binds bool) *amqp.Error {
	elements, invalid := b.Elements()
	if invalid != nil {
		return invalidf("%v", invalid)
	}
	action, execute := "unbind", r.cfg.Queues.Unbind
	if binds {
		action, execute = "bind", r.cfg.Queues.Bind
		// A binding works like a durable subscription to the addresses in elements, so the user needs the permissions to create
		// and receive from such a subscription.
		list := model.JoinList(elements)
		if err := cmp.Or(r.checkOn(auth.Receive, list), r.checkOn(auth.Create, list)); err != nil {
			return err
		}
	}
	result, err := execute(ctx, r.queue, b)
	// Applications repeat their bindings at every start, so a request that changes nothing is not audited.
	if result.Changed {
		r.audit(err, "action", action, "queue", model.QueueName(r.queue.Address), "exchange", b.Exchange, "key", b.Key,
			"messages", result.Messages)
	}
	return err
}

// bindingParameters maps the parameter names in the path of a DELETE to the field names in the body of a POST.
var bindingParameters = map[string]string{
	"src": "source", "dstq": "destination_queue", "dste": "destination_exchange", "key": "binding_key", "args": "arguments",
}

// bindingFields returns the fields of a binding: from the body, or from a path such as /src=logs;dstq=audit;key=;args=.
func (r *request) bindingFields(path string) (map[string]string, *amqp.Error) {
	errArguments := invalidf("a binding cannot have arguments; remove them, and use a selector to filter by headers")
	if path == "" {
		fields, arguments, err := parseFields(r.body, "source", "destination_queue", "destination_exchange", "binding_key")
		if len(arguments) > 0 {
			return nil, errArguments
		}
		return fields, err
	}
	fields := map[string]string{}
	for parameter := range strings.SplitSeq(path[1:], ";") {
		name, encoded, _ := strings.Cut(parameter, "=")
		value, err := naming.Unescape(encoded)
		if err != nil || bindingParameters[name] == "" {
			return nil, invalidf("the binding's path has the invalid part %.200q; use src, dstq, key and args", parameter)
		}
		fields[bindingParameters[name]] = value
	}
	if fields["arguments"] != "" {
		return nil, errArguments
	}
	return fields, nil
}
