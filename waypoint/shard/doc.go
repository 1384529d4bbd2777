// Package shard is a shard's replicated state: the topics with their messages, the cursors of durable
// subscriptions, and the routers' lanes, changed by nothing but commands, on every replica alike.
//
// It owns the commands (Command, its encoding), what they do (Machine.Apply), what is kept of it in memory
// (everything but the messages), and how it is read. It does not know who leads, who is connected, or what time
// it is; it decides nothing that the leader could decide (what is kept or refused, what a limit gives up).
//
// # Apply
//
// Apply reads memory and the command, and nothing else: no clock, no chance, no map's order, and no storage, so
// that several commands may share a batch. A command's facts (a range's totals, say) were read by the leader. Apply
// compares them with what it knows beside them, since a wrong one would stay for ever; a part that can't be right is
// left out on all replicas alike, and told as a Fault. A part that merely comes too late (the message is settled, the link
// is an older one, the number is in already) does nothing. A command of a newer version ends the process: leaving it out would
// make this replica another than the others.
//
// # Settling
//
// What is confirmed, and what is given up for which cause, is counted once, by whoever comes first. Ranges that
// overlap what is settled count only the rest, whose totals are known from the neighbours. At every index, for each cursor,
// confirmed + given up + backlog = captured, in messages and bytes: Machine.Check counts the backlog by places and compares.
//
// # Holders
//
// A cursor names who may hold deliveries: the one link of an exclusive subscription, or the routers of a shared one, whose links compete.
// With the last of them the mark comes down to what was really handed out.
//
// # Deleting
//
// A Trim never deletes what a cursor needs: what lies above the lowest floor is cut to what all cursors have settled.
// At a topic's old end its tail moves. Inside, a hole remains: a record with its ends and totals, by which positions behind it
// keep their totals; it goes when the tail comes to it. The totals of a topic survive its messages, and end with its
// last cursor; an address's next topic has another id and begins at zero.
//
// # Large messages
//
// What follows the beginning of a large message comes ahead of it, in parts, as an upload of the lane. Its first part gives it a seq, under
// which its parts lie for good: the publish that names it hands this id to the message, and moves no byte. So parts belong to one upload or to
// one message at any time, and are deleted with it, by one range. What belongs to whom is kept in memory.
//
// # Selectors
//
// What a selector selects of an address is a topic of its own (selecting.go). A command says which of them keep a publish; each has a seq and totals of its own.
//
// # Producers
//
// A publish may have a key: what its producer calls it. It is noted in the entry that keeps the message, so there is both or neither, wherever
// the shard goes on. The leader looks a message up before it has it kept, and says with a verdict that it is known; Apply looks nothing up.
//
// # What is written
//
// A publish writes its message, and its command once the lane and the header: no topic, no cursor, however many there are.
// An in-order confirmation writes one small record a cursor. Where a topic ends is read from its last message (or hole, or
// tail) by Restore. Limits are thresholds on the topic's totals, in heaps: looking for what overflows looks at the top.
//
// # Room for what comes later
//
// Commands, and all records but messages, have a version and features: a feature that is not known is refused, so a new field
// is written only once all replicas know it, and is never lost. A message's record has a flag for a payload that lies
// elsewhere. Ranges of a gap name their topic, for cursors over several.
package shard
