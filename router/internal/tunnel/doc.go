// Package tunnel connects routers that are not neighbors, through the transit routers between them. A tunnel is one connection
// between two neighbors, multiplexed with yamux. An end-to-end connection is a chain of streams, with one stream in each tunnel
// on the path:
//
//	a --Dial(c)--> stream in a-b --> b relays --> stream in b-c --> c: Config.Accept
//
// Transit routers do not interpret the bytes. Each stream has its own flow control window, so an unread stream does not block
// other streams. A transit router buffers at most Config.Memory in total. When a tunnel breaks, all its streams break.
//
// The package does no routing. The caller of Dial gives the route, or else Config.Next provides each next hop.
//
// # Terms
//
//   - neighbor: a router that this router connects to without passing through another router.
//   - stream: one two-way byte stream in a tunnel. A yamux session is the set of a tunnel's streams, and is not an AMQP session.
//   - transit router: a router that relays bytes between a stream in one tunnel and a stream in the next tunnel.
//   - greeting: the first message from each end of a tunnel, which identifies the router. The dialer sends [Preface] before it.
//   - request, reply: the first message on a stream, which names the destination, and the answer. A successful reply means that
//     the destination has accepted the stream.
//   - window: the bytes that a stream may still send before the other end must read. This is not the glossary's max-in-flight.
//   - reset: to abort a stream and discard its unread bytes. The tunnel stays open.
package tunnel
