// Package tunnel carries connections between routers through transit routers. A tunnel is one connection between two
// neighbors, multiplexed with yamux. An end-to-end connection is a chain of streams, one in each tunnel on its path:
//
//	a --Dial(c)--> stream in a-b --> b relays --> stream in b-c --> c: Config.Accept
//
// Transit routers do not interpret the bytes. Each stream has its own window, so an unread stream blocks no other, and
// a transit router buffers at most Config.Memory in total. When a tunnel breaks, all its streams break.
//
// The package does no routing. It gets each next hop from Config.Next.
package tunnel
