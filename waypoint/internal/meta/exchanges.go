package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Meta records a RabbitMQ-style exchange only to remember its type for later bindings. Routers publish without the record,
// because model.ExchangeAddress derives a message's address from the exchange's name and the routing key.

// maxExchanges bounds the exchanges of one user. Exchanges count toward Config.MaxMemory, as subscriptions do. Without a bound of
// their own they could use up that memory, and an operator could not find them, because no CLI command lists exchanges.
const maxExchanges = 5000

// exchangeUsage returns what an exchange costs its creator.
func exchangeUsage(name string, x *pb.MetaExchangeRecord) usage {
	const recordBytes = 256
	return usage{exchanges: 1, memory: uint64(recordBytes + len(name) + len(x.Creator))}
}

func (a *applyContext) setExchange(o *pb.MetaSetExchange) outcome {
	switch old := a.exchanges[o.Name]; {
	case old == nil && o.Exchange != nil:
		a.exchanges[o.Name] = o.Exchange
		a.accounts.charge(o.Exchange.Creator, exchangeUsage(o.Name, o.Exchange))
	case old != nil && o.Exchange == nil:
		delete(a.exchanges, o.Name)
		a.accounts.refund(old.Creator, exchangeUsage(o.Name, old))
	default:
		return outcome{}
	}
	a.changedExchanges.add(o.Name)
	return outcome{}
}

// exchange returns the record of an exchange, or nil.
func (m *Machine) exchange(name string) *pb.MetaExchangeRecord {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.exchanges[name]
}

// exchange finds, creates or deletes an exchange.
func (qs *queueService) exchange(q *request, in *pb.ExchangeRequest) {
	if qs.featureLevel() < storage.ExchangesLevel {
		q.fail(rpc.Errorf(amqp.ErrCondNotAllowed, "exchanges and exclusive queues need feature level %d; "+
			"upgrade all members, and run `posthouse cluster finish-upgrade`", storage.ExchangesLevel))
		return
	}
	respond := func(outcome) {
		x := qs.machine.exchange(in.Name)
		q.respond(&pb.ExchangeResponse{Type: x.GetType(), Creator: x.GetCreator()})
	}
	if in.Delete {
		qs.proposer.add(&pb.MetaSetExchange{Name: in.Name}, respond)
		return
	}
	if in.Create == "" || qs.machine.exchange(in.Name) != nil {
		respond(outcome{})
		return
	}
	x := &pb.MetaExchangeRecord{MinVersion: storage.ExchangesLevel, Type: in.Create, Creator: in.User}
	quotas := qs.admission.quotas
	if quotas.held(in.User).exchanges >= maxExchanges {
		q.fail(rpc.Errorf(amqp.ErrCondResourceLimitExceeded, "a user can have %d exchanges; delete some, or use routing keys instead",
			maxExchanges))
		return
	}
	memory := account.Claim{
		Resource: resourceMemory, Amount: exchangeUsage(in.Name, x).memory,
		Held: quotas.held(in.User).memory, Total: quotas.total().memory, Bound: qs.cfg.MaxMemory,
	}
	if refusal := firstRefusal(in.User, memory); refusal != nil {
		q.fail(errRefused(refusal))
		return
	}
	qs.log.Info("creating an exchange", "exchange", in.Name, "type", in.Create, "user", in.User)
	qs.proposer.add(&pb.MetaSetExchange{Name: in.Name, Exchange: x}, respond)
}
