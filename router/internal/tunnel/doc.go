// Package tunnel takes connections from router to router, through those that lie between. Two neighbours have one connection, a carrier, with any
// number of streams in it, and each stream is a connection of some router with another one:
//
//	a --Dial(c)--> stream of a-b == b: hands on ==> stream of b-c --> c: Config.Accept
//
// What is said on a stream is nobody's business but its ends'. It has a window of its own on each carrier, so one that nobody reads holds up no other, and a
// router in between holds no more than these windows, and of all together no more than Config.Memory. When a carrier breaks, so do the streams that it takes.
//
// It does not know the ways, but asks for the next hop.
package tunnel
