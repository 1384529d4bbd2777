package shard

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// payerOf returns the user that is charged for a subscription: its owner, or the user who has auto-created a queue.
func payerOf(owner, definition string) string {
	var create pb.MetaCreate
	if err := proto.Unmarshal([]byte(definition), &create); err != nil {
		return owner
	}
	return cmp.Or(create.Creator, owner)
}

// CursorsOf returns the number of subscriptions that a user is charged for. It scans all cursors.
func (m *Machine) CursorsOf(user string) int {
	return len(m.subsWhere(func(c *cursor) bool { return c.payer == user }))
}

// LargestUnlimited returns the bytes of a user's largest backlog in a topic, among those that have no disk limit. It scans
// the topic's cursors.
func (m *Machine) LargestUnlimited(topic uint64, user string) (bytes uint64, found bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.topicsByID[topic]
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
