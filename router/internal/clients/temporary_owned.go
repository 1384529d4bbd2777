package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// ownedTemporaries holds the exclusive temporary addresses of one connection, which JMS calls temporary queues and topics. Only
// the owning connection may receive from such an address. The address is deleted when the link that created it is closed, or when
// the connection ends. An address outlives a creating link that is detached without being closed, so each address counts as one
// more link against Config.MaxLinks.
//
// An ownedTemporaries is owned by the connection's reader goroutine.
type ownedTemporaries struct {
	server   *Server
	payer    *account.Account
	creators map[string]linkName      // the creating link of each address
	attached map[endpoint.Link]string // the address of each creating link that is attached
}

// create creates the temporary address for a dynamic terminus. If the address is exclusive, create also records it and charges it
// to the user.
func (o *ownedTemporaries) create(l endpoint.Link, address string, requested map[amqp.Symbol]any,
	capabilities []amqp.Symbol) (name string, properties map[amqp.Symbol]any, err *amqp.Error) {
	name, properties, err = o.server.fwd.Temporaries.Create(l, address, requested, capabilities)
	if err != nil || !naming.IsExclusive(name) {
		return name, properties, err
	}
	if err := o.charge(nameOf(l)).take(); err != nil {
		o.server.fwd.Temporaries.Detach(name, l)
		o.server.fwd.Temporaries.Delete(name)
		return "", nil, o.server.overLimit(refusedLinks, err)
	}
	if o.creators == nil {
		o.creators = map[string]linkName{}
		o.attached = map[endpoint.Link]string{}
	}
	o.creators[name], o.attached[l] = nameOf(l), name
	return name, properties, nil
}

// attach refuses a receiver on another connection's exclusive address. If l has the name of the link that created the address, l
// becomes the creating link, so that closing l deletes the address.
func (o *ownedTemporaries) attach(l endpoint.Link, address string) *amqp.Error {
	creator, owned := o.creators[address]
	if owned && creator == nameOf(l) {
		o.attached[l] = address
	}
	if _, receives := l.(*endpoint.Sender); receives && !owned && naming.IsExclusive(address) {
		if !o.server.fwd.Temporaries.Exists(address) {
			return naming.ErrTemporaryDeleted(address)
		}
		return amqp.Errorf(amqp.ErrCondResourceLocked,
			"%q is a temporary queue or topic of another connection, and only that connection may receive from it", address)
	}
	return nil
}

// detached deletes an address if the client has closed the link that created the address. As JMS requires, the deletion fails
// while the address has other receivers. The caller has already removed l from the address table.
func (o *ownedTemporaries) detached(l endpoint.Link, how endpoint.Detached) {
	address, creator := o.attached[l]
	delete(o.attached, l)
	if _, exists := o.creators[address]; !creator || !exists || !how.Closed || how.Response || how.Lost {
		return
	}
	if len(o.server.fwd.Table.Find(address).Targets().Subscribers) > 0 {
		l.Detach(true, amqp.Errorf(amqp.ErrCondResourceLocked,
			"temporary address %q was not deleted because it has receivers; it ends with the connection", address))
		return
	}
	o.delete(address)
}

// close deletes all addresses, because the connection has ended.
func (o *ownedTemporaries) close() {
	for address := range o.creators {
		o.delete(address)
	}
}

func (o *ownedTemporaries) delete(address string) {
	o.charge(o.creators[address]).release()
	delete(o.creators, address)
	o.server.fwd.Temporaries.Delete(address)
}

// charge returns the cost of an address, including the stored name of the creating link.
func (o *ownedTemporaries) charge(creator linkName) linkCharge {
	const overhead = 2 << 10
	return linkCharge{payer: o.payer, memory: overhead + uint64(len(creator.name))}
}
