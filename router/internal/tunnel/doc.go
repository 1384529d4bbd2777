// Package tunnel connects routers that are not neighbors, through the transit routers between them. A tunnel is one connection
// between two neighbors, multiplexed with yamux. An end-to-end connection is a chain of streams, with one stream in each tunnel
// on the path:
//
//	a --Dial(c)--> stream in a-b --> b relays --> stream in b-c --> c: Config.Accept
//
// Transit routers do not interpret the bytes. Each stream has its own flow control window, so an unread stream does not block
// other streams. A transit router buffers at most Config.Memory in total. When a tunnel breaks, all its streams break.
//
// The package does no routing. Config.Next provides each next hop.
package tunnel
