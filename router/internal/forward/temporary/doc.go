// Package temporary implements temporary addresses: their lifetime across routers ([Registry]), and their messages ([Queue]).
//
// # Terms
//
// Package delivery defines copy, active, paced and stream.
//
//   - owner: the router that created an address, and not the glossary's owner of a subscription. The name _temp/<node>/<random>
//     includes the owner, so a reply can be routed before any announcement could arrive.
//   - creator: the link whose attach created the address (entry.creator).
//   - exclusive: an exclusive address belongs to its creator's connection, like a JMS temporary queue or topic. The word has
//     nothing to do with exclusive subscriptions.
//   - parent: the interior router that an edge is attached to.
//   - proxy: a parent's entry for an address that an edge owns. The proxy collects the links of all routers on the edge's behalf.
//   - unconfirmed, stale: another router's links to an address are unconfirmed from [Registry.MarkStale] until that router
//     reports the links again. Unconfirmed links expire after staleLinkTimeout.
//   - position: the point in a queue up to which a [Consumer] has "skipped" the waiting messages, for example because its
//     selector does not match. Skipped messages stay in the queue for other consumers.
//   - dispatcher: the goroutine that currently gives a queue's messages to the consumers. Dispatch is "inline" if that goroutine
//     is the caller that brought a message or credit, and not the queue's own goroutine.
//
// # Life of an address
//
//  1. [Registry.Create] creates the address at the owner.
//  2. Links attach at any router ([Registry.Attach]). Another router tells the owner of its first attach and its last detach.
//  3. The owner deletes the address when the creator detaches (delete-on-close), when the last link detaches
//     (delete-on-no-links), or when the connection ends (exclusive).
//  4. The waiting messages are discarded, and each router detaches its remaining links, unless a [DeletionHandler] keeps a link.
package temporary
