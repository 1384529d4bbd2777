package clients

import (
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An operator can edit a subscription while its links stay attached. A link may therefore receive from addresses that its source
// does not name, and may compete with other links without having asked for sharing.

// followEdit records the store's report of the subscription's addresses and sharing, and rechecks the user's permissions if the
// addresses have changed. address lists the current addresses; if it is empty, the addresses are unchanged. stored lists the
// current and former addresses while messages from before an edit remain, and is otherwise empty.
func (d *durableLink) followEdit(address, stored string, properties map[amqp.Symbol]any) {
	d.mu.Lock()
	d.shared = properties[wire.PropShared] == true
	changed := address != "" && (address != d.address || stored != d.stored)
	if changed {
		d.address = address
		d.stored = stored
	}
	d.mu.Unlock()
	if changed {
		d.authorizeAddress()
	}
}

// authorizeAddress ends the link unless the user may receive from all addresses of the subscription and of its backlog (G13).
func (d *durableLink) authorizeAddress() {
	d.mu.Lock()
	address, stored := d.address, d.stored
	d.mu.Unlock()
	err := d.permissions().CheckBacklog(stored)
	// The address in the link's source needs no check here, because clientConn.authorize checks it.
	isUnchecked := address != "" && address != d.request.Source.Address
	if isUnchecked && d.request.CheckAddress(address) != nil {
		err = fmt.Errorf("user %q may not receive here from all addresses of the subscription; "+
			"compare `posthouse subscription show` with the user's roles and the router's grant", d.request.Owner)
	}
	if err != nil {
		d.recordDenial(err)
		d.link.ForceDetach(wire.Unauthorized(err))
	}
}

func (d *durableLink) recordDenial(reason error) {
	actor := auth.Actor{Via: auth.ViaAMQP, User: d.request.Owner, Remote: d.link.Conn().NetConn().RemoteAddr().String()}
	d.server.cfg.Guard.Denied(actor, reason)
}
