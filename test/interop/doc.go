// Package interop tests third-party clients against a three-node cluster: Qpid Proton for Python, C and C++ and
// go-amqp, all with default settings, and OpenStack's oslo.messaging.
//
// Each library is wrapped in a peer. The programs testdata/peer.py, peer.c and peer.cpp and an in-process go-amqp
// client accept the same commands and report the same events, so a test is written once and runs with each library. Any
// event that a test does not expect fails it, such as a detached link, a lost connection or an error that a library
// logs.
//
// The tests need the build tag "external": go test -tags external ./test/interop.
package interop
