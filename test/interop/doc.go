// Package interop holds tests with clients that others have written, against a real cluster of three nodes: Qpid Proton's
// libraries for Python, C and C++ and go-amqp, with their plain defaults, and OpenStack's oslo.messaging.
//
// Each client is a peer: testdata/peer.py, peer.c, peer.cpp and a go-amqp client in the test process take the same
// commands and tell the same events, so that one test is written once and played with each library. Whatever a test did
// not ask for, such as a link that ends, a connection that is lost or an error that a library logs, fails it.
//
// The tests need the build tag "external": go test -tags external ./test/interop.
package interop
