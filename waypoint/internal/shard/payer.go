package shard

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// readDefinition sets two fields from c.definition, the meta group's encoded description of the subscription:
//   - c.payer is the user who is charged for the subscription's memory and disk space: the creator if the definition names one,
//     and otherwise the owner.
//   - c.boundQueue is the queue's address if the subscription implements a queue that is bound to RabbitMQ-style exchanges.
func (c *cursor) readDefinition() {
	var create pb.MetaCreate
	if err := proto.Unmarshal([]byte(c.definition), &create); err != nil {
		create.Reset()
	}
	c.payer = cmp.Or(create.Creator, c.owner)
	if create.Identity.GetBound() {
		c.boundQueue = model.QueueAddress(create.Identity.Name)
	}
}

// CursorsOf returns the number of subscriptions that a user is charged for. It scans all cursors.
func (m *Machine) CursorsOf(user string) int {
	return len(m.subsWhere(func(c *cursor) bool { return c.payer == user }))
}

// LargestUnlimited returns the size in bytes of the largest backlog that a user is charged for, among the subscriptions that read
// one feed (the log of messages for one address and selector). It ignores backlogs that are already limited because of low disk
// space (DiskLimit). It scans the feed's cursors.
func (m *Machine) LargestUnlimited(feed uint64, user string) (bytes uint64, found bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[feed]
	if t == nil {
		return 0, false
	}
	for _, c := range t.cursors {
		if c.payer == user && c.status.DiskLimit == 0 {
			bytes = max(bytes, c.backlog().Bytes)
			found = true
		}
	}
	return bytes, found
}
