// Package mesh lets routers find each other and the shortest ways between them. Each router tells its neighbours what it knows: who its neighbours
// are and at what cost, and which addresses are wanted or served at it. From that each computes the same trees.
//
// It does no I/O and has no clock: connections, time and what is said come in as calls, and what is to be said goes out by Take.
//
//	router --Up, Down, Hear, Tick, Set--> Mesh --Take--> what to send, and what is new
//	                                        '----Table-> ways, for any goroutine
//
// What a router says of itself has a version: its start, and a number within. News goes from neighbour to neighbour, each once. What is lost on the way, or
// was missed, is made up for with the next Hello, which says what its sender has.
package mesh
